"""The settings of a member. Flags, environment variables and a configuration file become one
immutable `ServerConfig`.

Applications that embed a member call `make_config`; the command line of the server calls `load_config`.
"""

from kvorum.common.config.check import parse_compaction_retention
from kvorum.common.config.faults import ConfigError, FlagError
from kvorum.common.config.gates import FeatureGates, parse_feature_gates
from kvorum.common.config.load import load_config
from kvorum.common.config.resolve import ResolvedConfig, make_config
from kvorum.common.config.server import ServerConfig
from kvorum.common.net.urls import parse_urls

__all__ = [
    "ConfigError",
    "FeatureGates",
    "FlagError",
    "ResolvedConfig",
    "ServerConfig",
    "load_config",
    "make_config",
    "parse_compaction_retention",
    "parse_feature_gates",
    "parse_urls",
]

"""The settings of a member. Flags, environment variables and a configuration file become one
immutable `ServerConfig`.

Members that are configured in Python use `make_config`; the command line of the server calls
`load_config`.
"""

from kvorum._member.config.errors import ConfigError, FlagError
from kvorum._member.config.feature_gates import FeatureGates, parse_feature_gates
from kvorum._member.config.loader import load_config
from kvorum._member.config.resolve_defaults import ResolvedConfig, make_config
from kvorum._member.config.server_config import ServerConfig
from kvorum._member.config.validation import parse_compaction_retention
from kvorum._wire.net.urls import parse_urls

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

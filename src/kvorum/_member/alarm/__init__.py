"""The active alarms, and the members that raised them."""

from kvorum._member.alarm.store import AlarmStore, get_alarm_name

__all__ = ["AlarmStore", "get_alarm_name"]

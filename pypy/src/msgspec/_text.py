"""The text forms of values that JSON lacks. Each parser raises ValueError or ArithmeticError for invalid text."""

from __future__ import annotations

import base64
import re
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

_DATE = r"(?P<year>\d{4})-(?P<month>\d\d)-(?P<day>\d\d)"
_CLOCK = r"(?P<hour>\d\d):(?P<minute>\d\d):(?P<second>\d\d)(?:\.(?P<fraction>\d+))?"
_ZONE = r"(?P<zone>[Zz]|(?P<sign>[+-])(?P<zone_hours>[01]\d|2[0-3]):?(?P<zone_minutes>[0-5]\d))?"
_AMOUNT = r"(\d+(?:\.\d+(?=.$))?)"
"""Only the last amount of a duration may have a fraction."""
_DURATION = rf"(?i)([+-]?)P(?=.)(?:{_AMOUNT}D)?(?:T(?=.)(?:{_AMOUNT}H)?(?:{_AMOUNT}M)?(?:{_AMOUNT}S)?)?"
_UNITS_S = (86_400, 3_600, 60, 1)
_UUID = r"(?i)[\da-f]{32}|[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}"
_BASE64 = r"[A-Za-z\d+/]*={0,2}"
_NUMBER = r"-?(?:0|[1-9]\d*)(?P<inexact>(?:\.\d+)?(?:[eE][+-]?\d+)?)"
_NOT_FINITE = r"(?i)-?(nan|inf|infinity)"
_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}


def _match(pattern: str, text: str) -> re.Match[str]:
    found = re.fullmatch(pattern, text, re.ASCII)
    if found is None:
        raise ValueError(text)
    return found


def _on_day(day: date, found: re.Match[str]) -> datetime:
    zone = timezone.utc if found["zone"] else None
    if found["sign"]:
        offset = timedelta(hours=int(found["zone_hours"]), minutes=int(found["zone_minutes"]))
        zone = timezone(-offset if found["sign"] == "-" else offset)
    clock = time(int(found["hour"]), int(found["minute"]), int(found["second"]), tzinfo=zone)
    tenths_of_microseconds = int((found["fraction"] or "")[:7].ljust(7, "0"))
    return datetime.combine(day, clock) + timedelta(microseconds=(tenths_of_microseconds + 5) // 10)


def _day(found: re.Match[str]) -> date:
    return date(int(found["year"]), int(found["month"]), int(found["day"]))


def parse_date(text: str) -> date:
    return _day(_match(_DATE, text))


def parse_time(text: str) -> time:
    return _on_day(date.min, _match(_CLOCK + _ZONE, text)).timetz()


def parse_datetime(text: str) -> datetime:
    found = _match(f"{_DATE}[Tt ]{_CLOCK}{_ZONE}", text)
    return _on_day(_day(found), found)


def parse_duration(text: str) -> timedelta:
    sign, *amounts = _match(_DURATION, text).groups("0")
    seconds = sum(Decimal(amount) * unit_s for amount, unit_s in zip(amounts, _UNITS_S, strict=True))
    microseconds = int(seconds * 1_000_000 + Decimal("0.5"))
    return timedelta(microseconds=-microseconds if sign == "-" else microseconds)


def parse_uuid(text: str) -> UUID:
    return UUID(_match(_UUID, text)[0])


def parse_bytes(text: str) -> bytes:
    if len(text) % 4:
        raise ValueError(text)
    return base64.b64decode(_match(_BASE64, text)[0])


def parse_number(text: str) -> int | float:
    """Read a number as JSON writes it, or the name of a float that is not finite."""
    if re.fullmatch(_NOT_FINITE, text, re.ASCII):
        return float(text)
    if not _match(_NUMBER, text)["inexact"]:
        return int(text)
    number = float(text)
    if abs(number) == float("inf"):
        raise OverflowError(text)
    return number


def parse_bool(text: str) -> bool:
    if text.lower() not in _BOOLEANS:
        raise ValueError(text)
    return _BOOLEANS[text.lower()]


def format_moment(moment: date | time) -> str:
    return moment.isoformat().replace("+00:00", "Z")


def format_duration(duration: timedelta) -> str:
    size = abs(duration)
    if not size:
        return "P0D"
    sign = "-" if duration.days < 0 else ""
    days = f"{size.days}D" if size.days else ""
    seconds = f"{size.seconds}.{size.microseconds:06}".rstrip("0").rstrip(".")
    return f"{sign}P{days}" if seconds == "0" else f"{sign}P{days}T{seconds}S"


def format_float(number: float) -> str:
    """Write a finite float with the fewest digits, and with an exponent only below 1e-5 and from 1e16 on."""
    digits, _, exponent = repr(number).partition("e")
    if exponent == "-05":
        sign = "-" if number < 0 else ""
        return f"{sign}0.0000{digits.lstrip('-').replace('.', '')}"
    return f"{digits}e{int(exponent)}" if exponent else digits

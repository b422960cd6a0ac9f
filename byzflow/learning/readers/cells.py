"""The meaning of a text cell: a missing value, a number in one of its usual forms, a date, or a word."""

import re
import unicodedata
from typing import NamedTuple

MISSING = frozenset({
    "", "?", "-", "NA", "N/A", "n/a", "NaN", "nan", "null", "NULL", "None", "<NA>", "\\N",
    "#N/A", "#VALUE!", "#DIV/0!", "#REF!", "#NAME?", "#NUM!", "#NULL!", "#NV", "#WERT!",
})  # fmt: skip
"""Cells without a value, as spreadsheets and programs write them."""
MISSING_NUMBERS = frozenset(
    {cell.casefold() for cell in MISSING} | {".", "..", "...", "--", "–", "—", "*", "**", "***", "n.a.", "missing"}
)
"""Cells without a value among numbers, in lower case. Among words, some of them have a meaning."""
BOOLEANS = {"true": 1.0, "false": 0.0}
CURRENCIES = "$€£¥₹₩₽"
MAX_NUMBER_CHARS = 64
_NUMBER = re.compile(
    rf"""(?P<limit>(?:[<>]=?|[≤≥])\ ?)? (?P<open>\()? (?P<sign>[-+])?
    (?:(?P<currency>[{CURRENCIES}])\ ?(?P<late_sign>-)?)?
    (?P<digits>[.,]?[0-9](?:[0-9.,' ]*[0-9])?\.?) (?P<exponent>[eE][-+]?[0-9]+)?
    (?:\ ?(?P<unit>[%{CURRENCIES}]|°?[^\W\d_]+(?:/\w+)?))? (?(open)\)|(?P<last_sign>-)?)""",
    re.VERBOSE,
)
_GROUPED = re.compile(r"[1-9]\d{0,2}([.,' ])(?:\d{3}\1|\d{2}\1)*\d{3}")  # India has groups of two
_MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
_TIME = r"\d{1,2}:\d{2}(?::\d{2}(?:[.,]\d+)?)? ?(?:[ap]m|z|utc|[-+]\d{2}:?\d{2})?"
_DATE = re.compile(
    rf"(?:\d{{4}}([-/.])\d\d?\1\d\d?|\d\d?([-/])\d\d?\2(?:\d\d){{1,2}}|\d\d?\.\d\d?\.\d{{4}}|\d\d\.\d\d\.\d\d"
    rf"|\d\d?[-. ]+{_MONTH}[-, ]+(?:\d\d){{1,2}}|{_MONTH} \d\d?,? \d{{4}})(?:[ T,]+{_TIME})?|{_TIME}",
    re.IGNORECASE,
)


class Number(NamedTuple):
    """A number, and how a cell wrote it."""

    value: float
    decimal: str = ""
    """The decimal mark that the cell proves, "." or ",". A separator of thousands proves the other one."""
    ambiguous: str = ""
    """The mark in a cell such as 22,161, which may separate thousands. `value` takes it for the decimal mark."""
    unit: str = ""
    limit: bool = False
    """Whether the cell gives a limit, as <5 does."""

    def resolve(self, thousands: str) -> float:
        """Return the value, if these marks separate thousands."""
        return round(self.value * 1000, 6) if self.ambiguous and self.ambiguous in thousands else self.value


def normalize_cell(word: object) -> str:
    """Return a word without spaces around it, and with one form for each letter."""
    return unicodedata.normalize("NFKC", str(word)).strip()


def is_date(cell: str) -> bool:
    return len(cell) <= MAX_NUMBER_CHARS and _DATE.fullmatch(cell) is not None


def parse_number(cell: str) -> Number | None:
    """Return the number in a normalized cell, or None. 12% is 0.12, (12) is -12, and <5 is 5."""
    if len(cell) > MAX_NUMBER_CHARS:
        return None
    if cell.casefold().lstrip("+-") in ("inf", "infinity"):
        return Number(float("-inf" if cell[0] == "-" else "inf"))
    cell = cell.removeprefix('="').removesuffix('"').lstrip("'")  # how people keep Excel from changing a cell
    match = _NUMBER.fullmatch(cell.replace("−", "-").replace("’", "'"))
    if match is None:
        return None
    digits, decimal, ambiguous = match["digits"], "", ""
    if not digits.isdigit():
        mark_index = max(digits.rfind("."), digits.rfind(","))
        whole, mark, fraction = digits[:mark_index], digits[mark_index], digits[mark_index + 1 :]
        if grouped := _GROUPED.fullmatch(digits):
            separator = grouped[1]
            if separator in ".," and digits.count(separator) == 1:
                digits, ambiguous = digits.replace(",", "."), separator
            else:
                digits, decimal = digits.replace(separator, ""), {".": ",", ",": "."}.get(separator, "")
        elif mark_index < 0 or (fraction and not fraction.isdigit()):
            return None
        elif not whole or whole.isdigit():
            digits, decimal = f"{whole}.{fraction}", mark
        elif (grouped := _GROUPED.fullmatch(whole)) and grouped[1] != mark:
            digits, decimal = f"{whole.replace(grouped[1], '')}.{fraction}", mark
        else:
            return None
    if match["exponent"] and ambiguous:
        decimal, ambiguous = ambiguous, ""
    value, unit = float(digits + (match["exponent"] or "")), match["unit"] or match["currency"] or ""
    negative = match["open"] or match["late_sign"] or match["last_sign"] or match["sign"] == "-"
    value = (-value if negative else value) / (100 if unit == "%" else 1)
    return Number(value, decimal, ambiguous, unit, bool(match["limit"]))

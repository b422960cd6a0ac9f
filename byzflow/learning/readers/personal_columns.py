"""Columns that look like ids, names of people or free text. Their cells must not reach a description or a log."""

from __future__ import annotations

import re
from collections import Counter

import numpy as np
from numpy.typing import NDArray

from byzflow.learning.samples import Column, Kind, Words

NUMBER_IDS, WORD_IDS, FREE_TEXT = "its numbers look like ids", "it looks like ids or names", "it looks like free text"
PERSONAL_KINDS: dict[str, Kind] = {NUMBER_IDS: "number", WORD_IDS: "word", FREE_TEXT: "word"}
"""The kind of a column, by the reason for which it is not used."""
MIN_LONG_ID = 10_000

# Names of columns, as words in lower case.
_ROLE = "(pat|patient|subject|person|participant|customer|client|user|member|employee|student|case|record|account)"
_NUMBER = "(id|no|nr|num|number|code|key|ref)"
_ID_NAME = re.compile(rf"\b(id|pid|uid|[ug]uid|identifier|mrn|ssn|iban|pseudonym)\b|\b{_ROLE}(en)? ?{_NUMBER}$")
_CATEGORY_NAME = re.compile(
    r"\b(type|category|class|group|status|source|disposition|diagnosis|drug|site|ward|hospital|clinic|cent(er|re)"
    r"|department|unit|region|state|country|county|city|district|store|school|year)\b"
)
_PERSON_NAME = re.compile(rf"^name$|\b({_ROLE}|first|last|full|given|family|sur|fore|vor|nach|doctor) ?name$")
_PHONE_NAME = re.compile(rf"\b((tele)?phone|telefon|tel|mobile|fax)( {_NUMBER})?$")
_TEXT_NAME = re.compile(r"\b(remark|comment|note|memo|(free)?text|address|e ?mail|bemerkung|kommentar|notiz)(s|en)?$")
# Cells.
_FLAG = re.compile(r"(?i)^(.|yes|no|true|false|ja|nein|unknown)$")
_CONTACT = re.compile(r"\w@[\w-]+\.\w|(?<![\w.,])(\+|\(|0)\d([ ()/-]{0,2}\d){6}|\b\d{3}[ .-]\d{2,3}[.-]\d{4}\b")
_CODE = re.compile(
    rf"(?i)^(?!\D+(19|20)\d\d$)([a-z]([a-z_/#-]*\d){{4}}[\w/-]*|[a-z]+[_-]?0\d\d|p-?\d{{3}}"
    rf"|({_ROLE}|id|pt)[ _#-]?\d\S*|(?=.*[a-f])(?=.*\d)[\da-f-]{{8,}}|\d+[/-]0\d\d+)$"
)
_TWO_NAMES = re.compile(r"^[A-ZÀ-Þ][a-zß-ÿ]+,? [A-ZÀ-Þ][a-zß-ÿ]+$")
_PERSON = re.compile(
    r"^((Mrs?|Ms|Dr|Prof|Herr|Frau)\.? [A-Z]|[A-Z]\. [A-Z][a-z]+$)|(^|, )(?i:ahmed|ali|alice|ana|ann[ae]?|ben|bob"
    r"|carlos|david|elena|emma|eva|fatima|hans|james|jane?|john|jos[eé]|juan|julia|laura|linda|lisa|mar(ia|ie|k|y)|michael"
    r"|m[ou]hamm[ae]d|olga|omar|paul|peter|priya|robert|sarah?|sofia|susan|thomas|tom|wei|william)( [^\W\d]|$)"
)
_STORY = re.compile(r"(?i)\b(he|she|his|her|please|phoned|call(ed|s)?|asked|said|says|wants|lives|daughter|wife)\b")


def explain_if_personal(name: str, column: Column) -> str:
    """Return why a column looks like ids, names or free text, as a key of `PERSONAL_KINDS`; else ""."""
    name = " ".join(re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))
    is_category, is_role = bool(_CATEGORY_NAME.search(name)), bool(re.fullmatch(_ROLE, name))
    is_id = bool(_ID_NAME.search(name)) and (not is_category or bool(re.search(rf"\b{_ROLE} ?{_NUMBER}$", name)))
    if isinstance(column, Words):
        return _explain_words(name, column, is_id, is_role, is_category)
    if not (is_id or is_role or _PHONE_NAME.search(name) or (column.values[:100] >= MIN_LONG_ID).all()):
        return ""
    values, counts = np.unique(column.values[np.isfinite(column.values)].astype(np.float64), return_counts=True)
    if not len(values) or values[-1] <= 1 or (not is_id and np.mod(values, 1).any()):
        return ""
    is_long, is_dense = values[0] >= MIN_LONG_ID, np.ptp(values) < 2 * len(values)
    repeats_evenly = 1 < counts.min() == counts.max() and values[-1] < 10 * values[0] and np.mod(values, 10).any()
    is_series = len(values) >= 5 and (is_role or (is_long and not is_category and (is_dense or repeats_evenly)))
    return NUMBER_IDS if is_id or is_series or (is_long and _PHONE_NAME.search(name)) else ""


def _explain_words(name: str, column: Words, is_id: bool, is_role: bool, is_category: bool) -> str:
    words, counts = column.words, np.array([*column.count_rows().values()])
    lengths = np.array([len(word.split()) for word in words])

    def match(pattern: re.Pattern[str] | str) -> NDArray[np.bool_]:
        return np.array([re.search(pattern, word) is not None for word in words], bool)

    def is_usual(hits: NDArray[np.bool_], share: float = 0.5) -> bool:
        return bool(hits.mean() > share or counts[hits].sum() > share * counts.sum())

    if match(_FLAG).all() and not is_id:
        return ""
    has_number = is_usual(match(r"\d" if is_role else r"(\d\D{0,2}){6}")) and (is_role or _PHONE_NAME.search(name))
    if is_id or has_number or _PERSON_NAME.search(name) or match(_CONTACT).any():
        return WORD_IDS
    is_series = max(Counter(re.sub(r"\d+$", "0", word) for word in words).values()) >= 20
    has_names = is_usual(match(_PERSON), 0.2) or (len(words) >= 10 and match(_TWO_NAMES).mean() > 0.9)
    if not is_category and (is_series or has_names or is_usual(match(_CODE))):
        return WORD_IDS
    is_sparse, singles = 2 * counts.sum() < len(column), np.count_nonzero((counts == 1) & (lengths > 1))
    is_long = not is_category and is_usual(lengths >= (4 if is_sparse else 8))
    is_text = is_long or singles >= max(10, 0.7 * len(words)) or is_usual(match(_STORY) & (lengths >= 3))
    return FREE_TEXT if is_text or _TEXT_NAME.search(name) else ""

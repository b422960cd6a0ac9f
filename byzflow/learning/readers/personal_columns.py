"""Columns whose name or spelling suggests ids, names of people or free text. `description/screening` weighs that."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.learning.samples import Column, Kind, Words

NUMBER_IDS = "its numbers look like ids"
WORD_IDS = "it looks like ids or names"
FREE_TEXT = "it looks like free text"
FOLLOWS_PERSON = "it follows the person one to one"
PERSONAL_KINDS: dict[str, Kind] = {NUMBER_IDS: "number", WORD_IDS: "word", FREE_TEXT: "word"}
"""The kind of a column, by the reason for which it is not used."""
MIN_LONG_ID = 10_000
MIN_SERIES_VALUES = 5  # fewer distinct numbers are codes of categories
# `_PERSON` knows only a few first names.
MIN_FIRST_NAME_SHARE = 0.1
MIN_UNKNOWN_NAMES = 10  # fewer pairs of capitalized words are mostly categories, such as "Credit Card"

# Names of columns, as words in lower case.
_ROLE = "(pat|patient|subject|person|participant|customer|client|user|member|employee|student|case|record|account)"
_NUMBER = "(id|no|nr|num|number|code|key|ref)"
_ID_NAME = re.compile(rf"\b(id|pid|uid|[ug]uid|identifier|mrn|ssn|iban|pseudonym)\b|\b{_ROLE}(en)? ?{_NUMBER}$")
_PERSON_ROLE = "(pat|patient|subject|person|participant|customer|client|user|member|employee|student)"
_PERSON_ID_NAME = re.compile(rf"^{_PERSON_ROLE}$|\b{_PERSON_ROLE}(en)? ?{_NUMBER}$|^(pid|mrn|ssn|pseudonym)$")
_CATEGORY_NAME = re.compile(
    r"\b(type|category|class|group|status|source|disposition|diagnosis|drug|site|ward|hospital|clinic|cent(er|re)"
    r"|department|unit|region|state|country|county|city|district|store|school|year)\b"
)
_PERSON_NAME = re.compile(rf"^name$|\b({_ROLE}|first|last|full|given|family|sur|fore|vor|nach|doctor) ?name$")
_PEOPLE_NAME = re.compile(
    rf"\b({_PERSON_ROLE}|people|resident|citizen|tenant|guest|visitor|passenger|donor|applicant|candidate|owner|holder"
    r"|buyer|seller|author|contact|child|pupil|teacher|tutor|worker|staff|manager|agent|operator|driver|courier|clerk"
    r"|cashier|technician|player|doctor|physician|clinician|surgeon|nurse|therapist|carer|caregiver|login|account"
    r"|bewohner|kunde|mitarbeiter|arzt)(s|en)?( name)?$|\bby$"
)
# These may also head categories: a subject may be maths, an agent a drug, and "paid by" cash.
_PEOPLE_OR_THING_NAME = re.compile(
    r"\b(subject|donor|owner|seller|contact|staff|agent|operator|driver|courier|carer|caregiver|account|by)s?$"
    r"|\b(type|kind|class|category) of\b"
)
_THING_NAME = re.compile(
    r"\b(branch|town|village|place|location|area|zone|street|station|office|shop|outlet|plant|depot|route|company"
    r"|supplier|team|product|item|article|model|brand|material|species|colou?r|job|occupation|course|procedure"
    r"|education|degree|level|method|plan|purpose|reason)(e?s)?\b"
)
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
_FULL_NAME = re.compile(r"^[A-ZÀ-Þ][^\W\d_]*\.?(,? [A-ZÀ-Þ]([^\W\d_]|['.-])*){1,2}$")
_PERSON_CODE = re.compile(rf"(?i)^({_PERSON_ROLE}|pt)[ _#-]?\d")
_PERSON = re.compile(
    r"^((Mrs?|Ms|Dr|Prof|Herr|Frau)\.? [A-Z]|[A-Z]\. [A-Z][a-z]+$)|(^|, )(?i:ahmed|ali|alice|ana|ann[ae]?|ben|bob"
    r"|carlos|david|elena|emma|eva|fatima|hans|james|jane?|john|jos[eé]|juan|julia|laura|linda|lisa|mar(ia|ie|k|y)|michael"
    r"|m[ou]hamm[ae]d|olga|omar|paul|peter|priya|robert|sarah?|sofia|susan|thomas|tom|wei|william)( [^\W\d]|$)"
)
_STORY = re.compile(r"(?i)\b(he|she|his|her|please|phoned|call(ed|s)?|asked|said|says|wants|lives|daughter|wife)\b")


def explain_if_personal(name: str, column: Column) -> str:
    """Return why a column looks like ids, names or free text, as a key of `PERSONAL_KINDS`; else ""."""
    if isinstance(column, Words):
        return explain_by_name(name, column) or _explain_by_spelling(name, column)
    return NUMBER_IDS if _are_numbers_ids(name, column.values) else ""


def _are_numbers_ids(name: str, numbers: NDArray[Any]) -> bool:
    """Return whether a column of numbers looks like ids.

    A name such as visit_id is enough, unless the values are flags. Otherwise the numbers must be whole. They are then
    ids under the name of a role or a phone, or if they are long and form a series or repeat evenly.
    """
    has_id_name = is_id_name(name)
    name = _split_name(name)
    has_role_name = bool(re.fullmatch(_ROLE, name))
    has_phone_name = bool(_PHONE_NAME.search(name))
    starts_long = (numbers[:100] >= MIN_LONG_ID).all()
    if not (has_id_name or has_role_name or has_phone_name or starts_long):  # most columns need no sorting
        return False
    values, counts = np.unique(numbers[np.isfinite(numbers)].astype(np.float64), return_counts=True)
    if len(values) == 0 or values[-1] <= 1:  # an empty column, or flags
        return False
    if has_id_name:
        return True
    if np.mod(values, 1).any():  # fractions are measurements
        return False
    is_long = bool(values[0] >= MIN_LONG_ID)
    if is_long and has_phone_name:
        return True
    if len(values) < MIN_SERIES_VALUES:
        return False
    if has_role_name:
        return True
    if not is_long or _CATEGORY_NAME.search(name):
        return False
    return _is_dense_series(values) or _repeats_evenly(values, counts)


def _is_dense_series(values: NDArray[np.float64]) -> bool:
    """Return whether the distinct numbers fill more than half of their range, as serial numbers do."""
    return bool(np.ptp(values) < 2 * len(values))


def _repeats_evenly(values: NDArray[np.float64], counts: NDArray[np.intp]) -> bool:
    """Return whether all numbers have the same count of rows, above 1, as the ids of people with several visits do.

    The numbers must be of one magnitude. If all are multiples of 10, they are taken for prices.
    """
    have_equal_counts = 1 < counts.min() == counts.max()
    have_one_magnitude = values[-1] < 10 * values[0]
    are_round = not np.mod(values, 10).any()
    return bool(have_equal_counts and have_one_magnitude and not are_round)


def is_id_name(name: str) -> bool:
    """Return whether a column is named as ids are, such as visit_id. Not so the codes of a category, as in ward_id."""
    name = _split_name(name)
    if _CATEGORY_NAME.search(name):
        return bool(re.search(rf"\b{_ROLE} ?{_NUMBER}$", name))
    return bool(_ID_NAME.search(name))


def is_person_name(name: str) -> bool:
    """Return whether a column is named after a person or a person's id, such as subject or patient_id."""
    return bool(_PERSON_ID_NAME.search(_split_name(name)))


def has_contacts(column: Words) -> bool:
    """Return whether a column has an e-mail address or a phone number."""
    return bool(_match(_CONTACT, column).any())


def has_full_names(name: str, column: Words) -> bool:
    """Return whether many cells have a title or a usual first name, and a further word."""
    if not column.words or _CATEGORY_NAME.search(_split_name(name)):
        return False
    return _is_usual(_match(_PERSON, column) & _match(r"\S [^\W\d]", column), column, 0.2)


def lists_people(name: str, column: Words) -> bool:
    """Return whether the name or the values of a column with many categories show that each is a person.

    Codes such as B17 show nothing, and neither do two capitalized words under a name such as "town".
    """
    words = _split_name(name)
    if is_person_name(name) or _PERSON_NAME.search(words) or _PEOPLE_NAME.search(words) or has_contacts(column):
        return True
    if _CATEGORY_NAME.search(words) or _THING_NAME.search(words):
        return False
    if _count_first_names(column) > MIN_FIRST_NAME_SHARE * len(column.words):
        return True
    return _measure_share(_FULL_NAME, column.words) > 0.5 or _measure_share(_PERSON_CODE, column.words) > 0.5


def clearly_lists_people(name: str, column: Words) -> bool:
    """Return whether `lists_people` has a reason that ordinary categories lack, such as "New York" or "Sofia"."""
    if not lists_people(name, column):
        return False
    words = _split_name(name)
    has_people_name = bool(is_person_name(name) or _PERSON_NAME.search(words) or _PEOPLE_NAME.search(words))
    if has_people_name and not _PEOPLE_OR_THING_NAME.search(words):
        return True
    if _count_first_names(column) > 1 or _measure_share(_PERSON_CODE, column.words) > 0.5:
        return True
    if has_people_name:
        return _measure_share(_FULL_NAME, column.words) > 0.9 or _measure_share(_CODE, column.words) > 0.5
    return len(column.words) >= MIN_UNKNOWN_NAMES and _measure_share(_TWO_NAMES, column.words) > 0.9


def _count_first_names(column: Words) -> int:
    spellings = (re.sub(r"[._]+(?=\w)", " ", word).title() for word in column.words)  # as in ANNA_BERG and anna.berg
    return sum(_PERSON.search(word) is not None for word in spellings)


def _measure_share(pattern: re.Pattern[str], words: Sequence[str]) -> float:
    return sum(pattern.search(word) is not None for word in words) / max(1, len(words))


def explain_by_name(name: str, column: Words) -> str:
    """Return why the name of a column of words tells of ids, names or free text; else ""."""
    if not column.words:
        return ""
    if is_id_name(name):
        return WORD_IDS
    if _match(_FLAG, column).all():  # such as yes and no in a column "phone"
        return ""
    name = _split_name(name)
    if _PERSON_NAME.search(name):
        return WORD_IDS
    if re.fullmatch(_ROLE, name) and _is_usual(_match(r"\d", column), column):
        return WORD_IDS
    if _PHONE_NAME.search(name) and _is_usual(_match(r"(\d\D{0,2}){6}", column), column):
        return WORD_IDS
    return FREE_TEXT if _TEXT_NAME.search(name) else ""


def _explain_by_spelling(name: str, column: Words) -> str:
    """Return WORD_IDS or FREE_TEXT if the cells look like that; else "". The name only tells of a category."""
    if _match(_FLAG, column).all():
        return ""
    if has_contacts(column):
        return WORD_IDS
    is_category = bool(_CATEGORY_NAME.search(_split_name(name)))
    if not is_category and _is_spelt_like_ids(column):
        return WORD_IDS
    return FREE_TEXT if _is_spelt_like_text(column, is_category) else ""


def _is_spelt_like_ids(column: Words) -> bool:
    """Return whether the words form a numbered series, or many of them are names of people or codes."""
    stems = Counter(re.sub(r"\d+$", "0", word) for word in column.words)
    if max(stems.values()) >= 20:  # a series, such as A1 to A20
        return True
    if len(column.words) >= MIN_UNKNOWN_NAMES and _match(_TWO_NAMES, column).mean() > 0.9:
        return True
    return _is_usual(_match(_PERSON, column), column, 0.2) or _is_usual(_match(_CODE, column), column)


def _is_spelt_like_text(column: Words, is_category: bool) -> bool:
    """Return whether the cells are mostly long, or are phrases that occur once, or tell of a person."""
    counts = np.array([*column.count_rows().values()])
    words_per_cell = np.array([len(word.split()) for word in column.words])
    is_sparse = 2 * counts.sum() < len(column)  # most rows are empty, as in a column of remarks
    min_length = 4 if is_sparse else 8
    if not is_category and _is_usual(words_per_cell >= min_length, column):
        return True
    single_phrases = np.count_nonzero((counts == 1) & (words_per_cell > 1))
    if single_phrases >= max(10, 0.7 * len(column.words)):
        return True
    return _is_usual(_match(_STORY, column) & (words_per_cell >= 3), column)


def _split_name(name: str) -> str:
    """Return the name of a column as words in lower case: PatientID is "patient id"."""
    return " ".join(re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))


def _match(pattern: re.Pattern[str] | str, column: Words) -> NDArray[np.bool_]:
    """Return for each distinct cell in `column.words`, and not for each row, whether it contains the pattern."""
    return np.array([re.search(pattern, word) is not None for word in column.words], bool)


def _is_usual(hits: NDArray[np.bool_], column: Words, share: float = 0.5) -> bool:
    """Return whether the marked words are more than `share` of the distinct words, or of the rows with a value.

    `hits` has one flag for each of `column.words`.
    """
    counts = np.array([*column.count_rows().values()])
    return bool(hits.mean() > share or counts[hits].sum() > share * counts.sum())

"""Finds sentences that people who read English as a second language have to read twice.

Only what a program can see is looked at: nouns made of "who" and "what", headings that begin with "What", sentences of
more than 30 words, and words that the glossary replaced.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

LONGEST = 30
REPLACED = {
    "liar": "attacker",
    "liars": "attackers",
    "left out": "rejected",
    "whoever": "the name of the person or thing",
    "whom": "the name of the person or thing",
    "witness": "adversary view",
}
REPLACED_IN_MANUAL = {
    "peers?": "neighbour, node or other library",
    "defen[cs]es?": "aggregator",
    "(aggregation|robust|default) rules?": "aggregator",
    "adversar(y|ies)(?! view)": "attacker",
    "virtual workers?": "simulated rank",
}
"""Patterns that are wrong in each sense. A program cannot tell the senses of "rule", "figure" or "preset" apart."""
REPLACED_IN_PAGE = {
    "flower": {"workers?": "client"},
    "lightning": {"workers?": "rank", "clients?": "rank"},
    "sites": {"workers?": "node", "clients?": "node"},
    "gossip": {"workers?": "node", "graphs?": "topology"},
    "how_it_works": {"workers?|clients?": "participant", "graphs?": "topology"},
    "choose": {"workers?|clients?": "participant", "graphs?": "topology"},
}
"""Patterns that have a sense of their own, which these pages do not need."""
PEOPLE = ("people", "person", "readers", "users", "authors", "somebody", "someone", "anybody")
CODE = re.compile(r"```.*?```|(?<=\n\n)( {4}[^\n]*(\n|$))+|``[^`]+``|`[^`]*`|https?://\S+|<!--.*?-->", re.DOTALL)
"""Not prose."""
SENTENCE = re.compile(r"(?<=[.!?:])(?<!e\.g\.)(?<! al\.)\s+(?=[^a-z]|f )|\n\s*\n")


def sentences(text: str) -> Iterator[str]:
    """Yield the sentences of a Markdown page or a docstring, without its code, tables and links."""
    text = re.sub(r"^:::+\{.*$|^:[\w-]+:.*$|^:::+$", "", text, flags=re.MULTILINE)
    text = re.sub(r"^\w[\w, ]* : ", "\n\n", text, flags=re.MULTILINE)  # the parameters of a docstring
    text = CODE.sub(" code ", text)
    text = re.sub(r"^>>> .*(\n.+)*", "", text, flags=re.MULTILINE)  # the example of a docstring
    text = re.sub(r"\]\([^)]*\)|[\[*_]", "", text)
    text = re.sub(r"^\s*([-+]|\d+\.|#+|\|) ", "\n\n", text, flags=re.MULTILINE)
    text = re.sub(r"\|", "\n\n", text)
    for sentence in SENTENCE.split(text):
        if words := " ".join(sentence.split()):
            yield words


def faults(text: str) -> list[str]:
    """Return what is wrong in a text, one line for each fault."""
    found = [f"a heading begins with 'What': {line}" for line in re.findall(r"^#+ What\b.*$", text, re.MULTILINE)]
    for sentence in sentences(text):
        words = re.findall(r"[\w'’-]+", sentence)
        if len(words) > LONGEST:
            found.append(f"{len(words)} words: {sentence}")
        found += [
            f"'{word}', better {better}: {sentence}"
            for word, better in REPLACED.items()
            if re.search(rf"\b{word}\b", sentence, re.IGNORECASE)
        ]
        if not sentence.endswith("?"):
            before = {words[k - 1].lower() for k in range(len(words)) if words[k].lower() == "who"}
            if before - set(PEOPLE):
                found.append(f"'who' is no noun: {sentence}")
            if "what" in map(str.lower, words):
                found.append(f"'what' is no noun: {sentence}")
    return found


def find_replaced_words(text: str, page: str) -> list[str]:
    """Return the words in a page's prose for which the glossary has another, one line for each."""
    replaced = REPLACED_IN_MANUAL | REPLACED_IN_PAGE.get(page, {})
    return [
        f"'{match[0]}', better {better}: {sentence}"
        for sentence in sentences(text)
        for pattern, better in replaced.items()
        if (match := re.search(rf"\b({pattern})\b", sentence, re.IGNORECASE))
    ]

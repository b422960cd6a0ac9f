"""Users' text in one line, and as LaTeX that prints it."""

import re
import unicodedata

LATEX_ESCAPES = str.maketrans({
    "\\": r"\textbackslash{}", "^": r"\textasciicircum{}", "~": r"\textasciitilde{}", "|": r"\textbar{}",
    "<": r"\textless{}", ">": r"\textgreater{}", **{char: rf"\{char}" for char in "_%&#${}"},
    "²": r"$^2$", "±": r"$\pm$", "≤": r"$\le$", "≥": r"$\ge$", "≠": r"$\ne$", "λ": r"$\lambda$",
    "−": "$-$", "≈": r"$\approx$", "∞": r"$\infty$", "∘": r"$\circ$", "Λ": r"$\Lambda$",
    **{char: f"$\\{unicodedata.name(char).split()[-1].lower()}$" for char in "αβγδεζηθικμνξπρστυφχψω"},
    **{char: f"$\\{unicodedata.name(char).split()[-1].title()}$" for char in "ΓΔΘΞΠΣΦΨΩ"},
})  # fmt: skip
NON_LATEX_CHARS = re.compile(r"(?:[^ -~¡-žȘ-ț–—‘’“”…†‡←-↓•‰€™]|[«»ÐÞðþĄąĐđĘęĦħĮįĸĿŀŉŊŋŦŧŲų])+")
"""Characters that pdfLaTeX lacks in its default fonts. It prints their codes, and other engines the characters."""
ENGINE_TEST = r"\ifdefined\Umathchardef"


def escape_latex(text: str) -> str:
    def guard_characters(match: re.Match[str]) -> str:
        codes = " ".join(f"U+{ord(char):04X}" for char in match[0])
        return rf"{ENGINE_TEST} {match[0]}\else {codes}\fi{{}}"

    return NON_LATEX_CHARS.sub(guard_characters, flatten_text(text).translate(LATEX_ESCAPES))


def flatten_text(text: str) -> str:
    """Return a text without line ends and other control characters, so that it stays in its row."""
    return " ".join("".join(char if char.isprintable() else " " for char in text).split())

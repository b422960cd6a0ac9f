"""Compiles byzflow's kernels, and describes it for a package index. Without a compiler it installs all the same."""

import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

FOLDER = "byzflow/engine/passes/with_c"
# No errno and no traps: both would forbid vector code. NaN and the order of sums are kept: no -ffast-math.
FLAGS = ("-O3", "-std=gnu11", "-fPIC", "-shared", "-fno-math-errno", "-fno-trapping-math", "-ffp-contract=fast")
X86 = {
    "avx512": ("-mavx512f", "-mavx512bw", "-mavx512dq", "-mavx512vl", "-mfma", "-mf16c", "-mprefer-vector-width=512"),
    "avx2": ("-mavx2", "-mfma", "-mf16c"),
    "sse2": (),
}
FAMILIES: dict[str, dict[str, tuple[str, ...]]] = {
    "x86_64": X86,
    "amd64": X86,
    "aarch64": {"neon": ()},
    "arm64": {"neon": ()},
}
"""Machine -> families of its processors -> what the compiler must know of them; `kernels.py` in FOLDER chooses."""
OLDEST_MACOS = "11.0"  # the first for Apple's processors
RELATIVE_LINK = re.compile(r"(!?)\[([^\[\]]*)\]\((?!\w+:|#)([^)#\s]+)[^)]*\)")
NOTE = "The files that this page names are in the source archive, and its README.md has the links and pictures."


def find_target() -> tuple[str, tuple[str, ...]]:
    """Return the wheel's platform tag, and the flags that make the compiler build for it."""
    if sys.platform != "darwin":
        return re.sub(r"[-.]", "_", sysconfig.get_platform()), ()
    machine = platform.machine()  # Python's own tag may name two architectures, and cc's default is today's system
    return f"macosx_{OLDEST_MACOS.replace('.', '_')}_{machine}", (
        "-arch",
        machine,
        f"-mmacosx-version-min={OLDEST_MACOS}",
    )


def replace_relative_links(markdown: str) -> str:
    """Return Markdown that names the file of each relative link and picture, as a package index cannot reach them."""

    def name_file(link: re.Match[str]) -> str:
        is_picture, text, file = link.groups()
        if is_picture:
            return f"Picture `{file}`: {text}"
        return f"`{file}`" if text.strip("`") in (file, Path(file).name) else f"{text} (`{file}`)"

    parts = re.split(r"(^```.*?^```)", markdown, flags=re.MULTILINE | re.DOTALL)
    return "".join(part if part.startswith("```") else RELATIVE_LINK.sub(name_file, part) for part in parts)


class ReadmeHook(MetadataHookInterface):
    """The description of the package: README.md without relative links."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Set the description."""
        text = replace_relative_links(Path(self.root, "README.md").read_text(encoding="utf-8"))
        metadata["readme"] = {"content-type": "text/markdown", "text": f"{text}\n{NOTE}\n"}


class KernelsHook(BuildHookInterface[Any]):
    """`cc *.c -o _kernels_FAMILY.so`, into the wheel or, for an editable install, beside the source."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile for every family, and make the wheel one for this platform if that worked."""
        if self.target_name != "wheel":
            return
        families = FAMILIES.get(platform.machine().lower(), {"generic": ()})
        self.app.display_info("byzflow: compiling its kernels, which takes up to a minute")
        with ThreadPoolExecutor(len(families)) as pool:
            problems = list(pool.map(self._compile, families, families.values()))
        built = [family for family, problem in zip(families, problems, strict=True) if not problem]
        for old in Path(self.root, FOLDER).glob("_kernels*.so"):
            if old.stem.removeprefix("_kernels_") not in built:
                old.unlink()  # it might not fit the source
        if not built:
            self.app.display_warning(f"byzflow: it will run on torch operations, which are much slower: {problems[0]}")
            return
        for family, problem in zip(families, problems, strict=True):
            if problem:
                self.app.display_warning(f"byzflow: no kernels for {family}, slower ones will run: {problem}")
        build_data["artifacts"] += [f"{FOLDER}/_kernels_{family}.so" for family in built]
        build_data["pure_python"] = False
        build_data["tag"] = f"py3-none-{find_target()[0]}"

    def _compile(self, family: str, flags: tuple[str, ...]) -> str:
        """Why it did not work, or ""."""
        compiler = os.environ.get("CC") or shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            return "no C compiler"
        library = Path(self.root, FOLDER, f"_kernels_{family}.so")
        new = library.with_suffix(".new")
        sources = sorted(map(str, Path(self.root, FOLDER).glob("*.c")))
        command = [*compiler.split(), *FLAGS, *find_target()[1], *flags, *sources, "-o", str(new), "-lm"]
        try:
            subprocess.run(command, check=True, capture_output=True, text=True, timeout=600)
        except (OSError, subprocess.SubprocessError) as error:
            new.unlink(missing_ok=True)
            return (getattr(error, "stderr", "") or str(error)).strip()[-500:]
        new.replace(library)  # whoever has the old one loaded keeps it
        return ""

"""Sphinx: MyST pages, the furo theme, and an API reference from the docstrings. Any warning fails the build."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

import byzflow

project = "byzflow"
author = "the byzflow developers"
release = version = byzflow.__version__

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "sphinx_design",
    "github_math",
    "plain_docstrings",
    "reference_pages",
    "repository_pages",
]
exclude_patterns = ["_build"]
html_theme = "furo"
html_title = "byzflow"
html_show_copyright = False
html_show_sourcelink = False
html_static_path = ["_static"]
html_css_files = ["wide.css"]
html_search_scorer = str(Path(__file__).with_name("search_scorer.js"))
copybutton_prompt_text = r">>> |\.\.\. |[a-z]*\$ "
copybutton_prompt_is_regexp = True

suppress_warnings = ["ref.python"]  # a class is found under its public name and under its module's
default_role = "code"  # docstrings write `name`, as Markdown does
smartquotes = False  # "auto" and --resume must survive copying
autodoc_typehints = "signature"
python_maximum_signature_line_length = 160  # longer signatures get one line per argument
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
autodoc_default_options = {"members": True, "show-inheritance": True}
napoleon_use_rtype = False
myst_enable_extensions = ["colon_fence"]
myst_heading_anchors = 4

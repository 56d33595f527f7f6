"""Write the reference pages."""

from scripts.reference import PAGES_DIR, RENDERERS, render_page

for name in RENDERERS:
    (PAGES_DIR / name).write_text(render_page(name))

"""Write the reference pages."""

from scripts.reference import PAGES, PAGES_DIR, render_page

for name in PAGES:
    (PAGES_DIR / name).write_text(render_page(name))

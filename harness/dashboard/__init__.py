"""Opens the dashboard, for its tests, its benchmark and the README's pictures.

`browser` drives Chromium, and is the only module here that needs Playwright. `ui_command` runs
``kvorumctl ui``, and `fake_api` has what the browser shares with the tests' fake responses.
"""

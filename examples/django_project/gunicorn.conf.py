"""Settings that gunicorn reads when it starts in this directory."""

wsgi_app = "mysite.wsgi"
workers = 2


def on_starting(server):
    # The member runs while any process uses it, so the master keeps it running during a reload.
    import mysite.store  # noqa: F401

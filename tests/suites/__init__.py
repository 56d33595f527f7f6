"""Programs that run other projects' tests, or their software, against Kvorum."""

"""The requests of the recipe `Queue`, for both of its forms. `layouts.job_queue` lists the keys."""

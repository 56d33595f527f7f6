"""The async client. The blocking client also uses its code for watches, leases and mirrors."""

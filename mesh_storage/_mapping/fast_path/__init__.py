"""Run model repository calls as precompiled SQL, without a Session, if the allowlist permits it."""

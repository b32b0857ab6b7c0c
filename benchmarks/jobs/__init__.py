"""Time common jobs with the library and with a plain Session, on the same models, driver and server."""

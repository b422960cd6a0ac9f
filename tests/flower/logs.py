"""Read the warnings of a run from its captured log."""


def list_warnings(caplog):
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    return [warning for warning in warnings if not warning.startswith("fraction_evaluate")]  # that is Flower's

"""A swarmnet-manager that allows certificate lifetimes of seconds: `python -m tests.e2e.short_lived`."""

from swarmnet.core import limits

setattr(limits, "MIN_CERTIFICATE_LIFETIME_S", 1)  # noqa: B010  the constant is Final

from swarmnet.manager.main import main  # noqa: E402  reads the limit on import

main()

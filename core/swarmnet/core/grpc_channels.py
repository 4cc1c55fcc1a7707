"""Options and names shared by all gRPC channels."""

from typing import Final

DIRECT: Final = ("grpc.enable_http_proxy", 0)
"""Channel option that bypasses proxies. Otherwise gRPC sends cluster traffic through `grpc_proxy`,
`https_proxy` or `http_proxy`.
"""

MANAGER_NAME: Final = "swarmnet-manager"
"""The DNS name that only managers' certificates contain. Clients verify it when they connect to a manager."""

"""The modules that the fork server in forked.py imports before it forks any manager."""

from importlib import import_module

from swarmnet.manager.main import prepare_grpc

prepare_grpc()  # gRPC reads its settings when it is imported
import_module("swarmnet.manager.daemon")

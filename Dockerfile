# One image for both daemons and the CLI. compose.yaml selects which one a container runs.
FROM debian:12-slim AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends python3 python3-venv gcc libc6-dev ca-certificates \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
RUN python3 -m venv /opt/uv && /opt/uv/bin/pip install --no-cache-dir uv
# Debian's Python is too old for swarmnet, so the image has that of the packages.
COPY packaging/runtime.py packaging/runtime.lock packaging/
ARG CONDA_CHANNEL_ALIAS
RUN /opt/uv/bin/uv run --script packaging/runtime.py python "$(dpkg --print-architecture)" /opt/python \
 && mkdir -p /opt/python/ssl && ln -sfn /etc/ssl/certs /opt/python/ssl/certs
COPY pyproject.toml uv.lock README.md LICENSE ./
COPY proto proto
COPY core core
COPY host host
COPY client client
COPY manager manager
COPY worker worker
COPY cli cli
# Set to 1 to skip compiling, for a quicker build.
ARG HATCH_BUILD_NO_HOOKS
# An npm mirror for the dashboard's libraries.
ARG NPM_CONFIG_REGISTRY
RUN CC=gcc LDSHARED="gcc -shared" UV_PROJECT_ENVIRONMENT=/opt/swarmnet \
    /opt/uv/bin/uv sync --python /opt/python/bin/python3 --frozen --no-dev --no-editable --compile-bytecode

FROM debian:12-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends python3 iproute2 nftables iptables iputils-ping kmod libseccomp2 tini ca-certificates \
 && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/python /opt/python
COPY --from=build /opt/swarmnet /opt/swarmnet
ENV PATH=/opt/swarmnet/bin:$PATH
VOLUME /var/lib/swarmnet
STOPSIGNAL SIGTERM
CMD ["swarmnet", "--help"]

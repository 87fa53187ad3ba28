# One node. Its home, as `p2pnode keygen` or `init` made it, holds all that it keeps. Copy it once, and retire the folder:
#   docker build -t p2pnode .
#   tar -C a -cf - . | docker run --rm -i -v a:/home/node --entrypoint tar p2pnode -C /home/node -xf -
#   docker run --read-only --tmpfs /tmp --shm-size 1g --stop-timeout 60 --log-driver json-file --log-opt max-size=10m -v a:/home/node -p 7000:7000 p2pnode
# Use a named volume, as here. In a folder that Docker Desktop shares, the home's lock may admit two nodes with one key.
# pip's index decides which build of torch is installed. The ordinary one also runs on NVIDIA's GPUs. With torch's own
# index of CPU builds, the image is much smaller:
#   docker build --build-arg PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu -t p2pnode .
# A relay needs no torch:
#   docker build --target relay -t p2pnode-relay .

# Another Debian will do, if it has libstdc++, and `python` and `pip` of this version in /usr/local/bin.
ARG BASE=python:3.14-slim-bookworm

FROM $BASE AS environment
ENV PIP_NO_CACHE_DIR=1 PIP_PYTHON=/opt/p2pnode/bin/python
RUN python -m venv --without-pip /opt/p2pnode
WORKDIR /src
COPY constraints.txt ./

FROM $BASE AS runtime
RUN useradd --uid 10001 --home-dir /home/node --create-home --shell /usr/sbin/nologin node
# Python's official images have no bytecode of the standard library, so each start would compile its modules again.
RUN python -m compileall -q -x '/(site-packages|test|idlelib)/' "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
# Nothing but the home is written to, so nothing is compiled or cached elsewhere.
ENV PATH=/opt/p2pnode/bin:$PATH PYTHONDONTWRITEBYTECODE=1
USER node
VOLUME /home/node
ENTRYPOINT ["p2pnode"]

# The relay precedes the node: some builders run every stage before their target, and the last one is the default.
FROM environment AS build-relay
ARG PIP_EXTRA_INDEX_URL=
COPY deploy/relay/requirements.txt deploy/relay/
# It needs none of the libraries' tests.
RUN pip install --no-compile -r deploy/relay/requirements.txt \
    && find /opt/p2pnode/lib -type d -name tests -prune -exec rm -r {} +
COPY pyproject.toml setup.py README.md LICENSE ./
COPY protocols protocols
COPY p2pnode p2pnode
# The import compiles what a relay loads, and nothing else: a root that is not written to cannot keep it.
# Bytecode is valid only while its source keeps its time. Podman rounds these times, so they must be whole seconds.
RUN pip install --no-compile --no-deps . \
    && find /opt/p2pnode -name '*.py' -exec touch --date="@$(date +%s)" {} + \
    && cd / && /opt/p2pnode/bin/python -c "import p2pnode.cli.operate.relay, p2pnode.network.relay.service, uvloop"

FROM runtime AS relay
COPY --from=build-relay /opt/p2pnode /opt/p2pnode
CMD ["relay", "/home/node/relay", "--hide-token"]

FROM environment AS build
ARG PIP_EXTRA_INDEX_URL=
ARG TORCH=torch
# What changes seldom comes first: a change of the code alone installs nothing anew.
# A node needs neither torch's headers nor its test programs. Each build of torch has other ones, or none.
RUN pip install --no-compile -c constraints.txt "$TORCH" \
    && cd /opt/p2pnode/lib/python3.*/site-packages/torch \
    && rm -rf test include && find . -path './bin/*' -type f ! -name torch_shm_manager -delete
# What was built of the empty packages must not stay: it is newer than the code, and would be taken for it.
COPY pyproject.toml setup.py ./
RUN mkdir p2pnode protocols \
    && echo '__version__ = "0"' > p2pnode/version.py && touch p2pnode/__init__.py protocols/__init__.py README.md LICENSE \
    && pip install --no-compile -c constraints.txt . \
    && pip uninstall --yes p2pnode \
    && rm -rf build
# The packages of the user's script, which may have other versions than the tested ones. A line may name our version.
COPY p2pnode/version.py p2pnode/
COPY scripts/lan_requirements.py scripts/
# The brackets make these files optional, but COPY needs one that exists. `scripts/lan` writes the archive.
COPY LICENSE .requirements.ta[r] file[s]/requirements.tx[t] wanted/
# SOURCE_DATE_EPOCH binds the bytecode to the source's content, and not to its time.
RUN SOURCE_DATE_EPOCH=1 python scripts/lan_requirements.py install wanted && rm -rf build
COPY README.md LICENSE ./
COPY protocols protocols
COPY p2pnode p2pnode
RUN pip install --no-compile --no-deps . \
    && find /opt/p2pnode -name '*.py' -exec touch --date="@$(date +%s)" {} + \
    && cd / && /opt/p2pnode/bin/python -m p2pnode --help > /dev/null \
    && /opt/p2pnode/bin/python -c "import p2pnode.node.runtime.process, p2pnode.testbed.attacks.byzantine_node" \
    && /opt/p2pnode/bin/python -m compileall -q /opt/p2pnode/lib/python*/site-packages/p2pnode

FROM runtime AS node
COPY --from=build /opt/p2pnode /opt/p2pnode
# On a GPU, torch would compile some of its own operations with Triton, which needs a C compiler. The image has none.
ENV MPLCONFIGDIR=/tmp TORCH_DISABLE_NATIVE_JIT=1
# The node may run as a user whom the image does not know. Libraries then look for these variables.
ENV HOME=/home/node USER=node
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["p2pnode", "status", "/home/node", "--probe", "live"]
CMD ["run", "/home/node"]

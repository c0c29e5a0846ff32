# A meshnode node, or its embedded model, in a container.
#
#   docker build -t meshnode -f docker/Dockerfile .
#   docker build --build-arg BASE_IMAGE=python:3.14 --build-arg EXTRAS=dspy,otel -t meshnode -f docker/Dockerfile .
#
# Supports both the classic builder and BuildKit, so it uses no secret mounts. If your proxy has its own CA, put the
# certificate in docker/certificates/NAME.crt. The build stage trusts it; the final image does not contain it.
ARG BASE_IMAGE=python:3.14-slim

FROM ${BASE_IMAGE} AS build
# The examples extra is always installed, because compose.yaml runs examples.app by default.
ARG EXTRAS=dspy
ARG PIP_INDEX_URL
WORKDIR /build
COPY docker/certificates/ certificates/
# docker/constraints.txt is optional, and restricts the versions as in `pip install --constraint`.
COPY pyproject.toml docker/constraints*.txt ./
ENV PIP_CONSTRAINT=/build/constraints.txt PIP_BUILD_CONSTRAINT=/build/constraints.txt
# Dependencies get their own layer, rebuilt only when pyproject.toml changes. Build tools stay in this stage,
# so the copied environment has no pip.
RUN set -eu; \
    touch constraints.txt; \
    python3 -m venv tools; \
    python3 -m venv --without-pip /opt/meshnode; \
    if cat certificates/*.crt > authorities.pem 2>/dev/null; then printf '[global]\ncert = /build/authorities.pem\n' > /etc/pip.conf; fi; \
    tools/bin/python -c "import sys, tomllib; project = tomllib.load(open('pyproject.toml', 'rb'))['project']; print(*project['dependencies'], *(one for extra in sys.argv[1].split(',') if extra for one in project['optional-dependencies'][extra]), sep='\n')" "examples,$EXTRAS" > requirements.txt; \
    tools/bin/pip --python /opt/meshnode/bin/python install --no-cache-dir --disable-pip-version-check -q -r requirements.txt
COPY README.md LICENSE ./
COPY channels/ channels/
COPY consensus/ consensus/
COPY meshnode/ meshnode/
RUN set -eu; \
    tools/bin/pip wheel --no-cache-dir --disable-pip-version-check -q --no-deps -w wheels .; \
    tools/bin/pip --python /opt/meshnode/bin/python install --no-cache-dir --disable-pip-version-check -q --no-deps wheels/*.whl

FROM ${BASE_IMAGE}
LABEL org.opencontainers.image.title="meshnode" \
      org.opencontainers.image.description="A peer-to-peer mesh that runs, evaluates and improves LM programs" \
      org.opencontainers.image.licenses="Apache-2.0"
# A numeric user ID lets orchestrators verify it is not root. Mount the mesh key at /etc/meshnode and programs at /app, read-only.
RUN groupadd --system --gid 10001 meshnode \
    && useradd --system --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/meshnode --shell /usr/sbin/nologin meshnode \
    && install -d -o meshnode -g meshnode -m 0700 /var/lib/meshnode /etc/meshnode \
    && install -d /app
COPY --from=build /opt/meshnode /opt/meshnode
# Binding an address that other containers can reach requires a mesh key. HTTP stays on the container's
# loopback address; to open it, set MESHNODE_HTTP_BIND=0.0.0.0.
ENV PATH=/opt/meshnode/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    MESHNODE_BIND=0.0.0.0 \
    MESHNODE_DATA_DIR=/var/lib/meshnode \
    MESHNODE_RUNTIME_DIR=/tmp/meshnode
USER 10001:10001
WORKDIR /app
VOLUME /var/lib/meshnode
EXPOSE 7700/udp 7700 7701 7702 7703 7704 7705
# Liveness check: the event loop responds. The start period covers the time a node spends waiting for its seeds.
HEALTHCHECK --interval=10s --timeout=5s --start-period=40s --retries=3 \
    CMD ["python3", "-c", "import os, ssl, urllib.request as r; e = os.environ.get; r.urlopen('%s://127.0.0.1:%d/healthz' % ('https' if e('MESHNODE_TLS_CERT_FILE') else 'http', int(e('MESHNODE_PORT', 7700)) + 5), timeout=4, context=ssl._create_unverified_context())"]
# Exec form, so that SIGTERM reaches the node, which drains, leaves the mesh and exits 0.
ENTRYPOINT ["meshnode"]
CMD ["start"]

# The build stage compiles the extensions; the last stage contains only the runtime environment.
# `make image` builds and tests it, and passes the version in .python-version.
ARG PYTHON_VERSION=3.14

FROM rust:1.100-slim-trixie AS rust

FROM python:${PYTHON_VERSION}-slim-trixie AS build
COPY --from=rust /usr/local/rustup /usr/local/rustup
COPY --from=rust /usr/local/cargo /usr/local/cargo
ENV RUSTUP_HOME=/usr/local/rustup CARGO_HOME=/usr/local/cargo PATH=/usr/local/cargo/bin:$PATH
RUN apt-get update \
 && apt-get install -y --no-install-recommends gcc libc6-dev \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY requirements requirements
RUN python3 -m venv /build \
 && /build/bin/pip install --no-cache-dir --require-hashes -r requirements/build.lock \
 && python3 -m venv --without-pip /app/venv \
 && /build/bin/pip --python /app/venv/bin/python install --no-cache-dir --no-deps --require-hashes -r requirements/image.lock
COPY .python-version setup.py pyproject.toml MANIFEST.in README.md CHANGELOG.md LICENSE ./
COPY native native
COPY sprawl sprawl
ARG SPRAWL_BUILD_PROFILE=release
RUN /build/bin/pip wheel --no-cache-dir --no-deps --no-build-isolation --wheel-dir /wheel . \
 && /build/bin/pip --python /app/venv/bin/python install --no-cache-dir --no-deps /wheel/*.whl \
 && ln -s venv/bin/sprawl venv/bin/sprawlctl venv/bin/sprawl-operator /app/

FROM python:${PYTHON_VERSION}-slim-trixie
RUN useradd --system --uid 10001 --user-group --home-dir /data --shell /usr/sbin/nologin sprawl \
 && install --directory --owner=sprawl --group=sprawl /data
COPY --from=build /app /app
ENV PATH=/app:/usr/local/bin:/usr/bin:/bin
ENV SPRAWL_DATA_DIR=/data
# Every client is on another host, so publishing a port is what decides who can connect.
ENV SPRAWL_HTTP_ADDR=0.0.0.0
WORKDIR /data
VOLUME /data
USER 10001:10001
EXPOSE 8080 8081 7946/tcp 7946/udp
STOPSIGNAL SIGTERM
# The check needs no token or certificate, and ignores the proxy that is set for outgoing requests.
# Without a health port, it only connects to the HTTP port, which may require a client certificate.
HEALTHCHECK --interval=10s --timeout=3s --start-period=5s --retries=3 \
  CMD ["python3", "-c", "import os, socket; get = os.environ.get; port = int(get('SPRAWL_HEALTH_PORT') or 8081); link = socket.create_connection((None, port or int(get('SPRAWL_HTTP_PORT') or 8080)), 2); port and link.sendall(b'GET /health HTTP/1.1\\r\\nHost: localhost\\r\\nConnection: close\\r\\n\\r\\n'); assert not port or link.makefile('rb').read().startswith(b'HTTP/1.1 200 ')"]
ENTRYPOINT ["/app/sprawl"]

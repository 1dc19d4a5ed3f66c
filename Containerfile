# One image for every program: docker build -f Containerfile -t fencepost .
# tests/system/deploy runs these steps, and knows only the instructions that are used here.

FROM debian:13-slim AS base
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates tini \
    && rm -rf /var/lib/apt/lists/*

FROM base AS build
# Debian's Python is too old, so micromamba installs conda-forge's.
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/micromamba
WORKDIR /src
COPY . .
RUN sh scripts/install_python.sh
# server,kms adds AWS KMS.
ARG EXTRAS=server
# As a variable, the constraints also pin the build backend.
RUN /opt/python3.14/bin/python -m venv --without-pip /opt/fencepost \
    && PIP_CONSTRAINT=/src/constraints.txt \
    python3.14 -m pip --python /opt/fencepost/bin/python install --no-cache-dir ".[$EXTRAS]" \
    && python3.14 -m pip uninstall -y pip

FROM base
LABEL org.opencontainers.image.title=Fencepost org.opencontainers.image.licenses=Apache-2.0
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin fencepost
COPY --from=build /opt/python3.14 /opt/python3.14
COPY --from=build /opt/fencepost /opt/fencepost
ENV PATH=/opt/fencepost/bin:$PATH \
    FENCEPOST_BIND=0.0.0.0:8080 \
    FENCEPOST_WORKER_BIND=0.0.0.0:9090
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
EXPOSE 8080 9090
# Process 1 ignores signals that it has no handler for, as during startup or a migration.
ENTRYPOINT ["tini", "--", "fencepost"]
CMD ["--help"]

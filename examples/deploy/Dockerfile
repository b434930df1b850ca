# Builds the image of a standalone node, for compose.yaml or kubernetes.yaml. Run this in the root of the repository:
#
#   docker build -f examples/deploy/Dockerfile -t tauraft .
#
# With `docker run`, pass `--stop-timeout 30`, because a stop can take longer than Docker's default of 10 s.
#
# An application that embeds tauraft does not need this image, because the application is itself a node.

FROM python:3.15-slim AS build
# tauraft comes from this repository. Only its dependencies come from the package index.
COPY pyproject.toml README.md LICENSE /src/
COPY tauraft /src/tauraft
COPY plugins /src/plugins
COPY primitives /src/primitives
COPY integrations /src/integrations
RUN python -m venv /opt/tauraft && /opt/tauraft/bin/pip install --no-cache-dir "/src[http]"

FROM python:3.15-slim
COPY --from=build /opt/tauraft /opt/tauraft
# Empty /etc/machine-id: volumes move between hosts, so a data directory must not be bound to one machine's id.
RUN : > /etc/machine-id && useradd --uid 10001 tauraft && install -d -o tauraft -g tauraft -m 0700 /data
USER 10001
ENV PATH=/opt/tauraft/bin:$PATH TAURAFT_DATA_DIR=/data/node
VOLUME /data
EXPOSE 4001 8080
ENTRYPOINT ["tauraft"]
CMD ["--help"]

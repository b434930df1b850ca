# Builds the image of a standalone node, for compose.yaml or kubernetes.yaml: docker build -t tauraft .
# An application that embeds tauraft does not need this image, because the application is itself a node.

FROM python:3.13-slim AS build
RUN python -m venv /opt/tauraft && /opt/tauraft/bin/pip install --no-cache-dir "tauraft[http]"

FROM python:3.13-slim
COPY --from=build /opt/tauraft /opt/tauraft
# Empty /etc/machine-id: volumes move between hosts, so a data directory must not be bound to one machine's id.
RUN : > /etc/machine-id && useradd --uid 10001 tauraft && install -d -o tauraft -g tauraft -m 0700 /data
USER 10001
ENV PATH=/opt/tauraft/bin:$PATH TAURAFT_DATA_DIR=/data/node
VOLUME /data
EXPOSE 4001 8080
ENTRYPOINT ["tauraft"]
CMD ["--help"]

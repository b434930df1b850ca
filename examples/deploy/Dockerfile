# A node in a container: docker build -t tauraft . (then compose.yaml or kubernetes.yaml). An application that uses tauraft needs none of
# this: it is a node itself.

FROM python:3.13-slim AS build
RUN python -m venv /opt/tauraft && /opt/tauraft/bin/pip install --no-cache-dir "tauraft[http]"

FROM python:3.13-slim
COPY --from=build /opt/tauraft /opt/tauraft
# Volumes move from host to host, so a data directory must not be bound to one machine's id.
RUN : > /etc/machine-id && useradd --uid 10001 tauraft && install -d -o tauraft -g tauraft -m 0700 /data
USER 10001
ENV PATH=/opt/tauraft/bin:$PATH TAURAFT_DATA_DIR=/data/node
VOLUME /data
EXPOSE 4001 8080
ENTRYPOINT ["tauraft"]
CMD ["--help"]

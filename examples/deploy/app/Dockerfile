# Builds the image of the application in this folder. Run this in the root of the repository:
#
#   docker build -f examples/deploy/app/Dockerfile -t app .
#
# With `docker run`, pass `--stop-timeout 90`, which covers gunicorn's graceful_timeout.

FROM python:3.15-slim AS build
# tauraft comes from this repository. Only its dependencies, gunicorn and s3fs come from the package index.
COPY pyproject.toml README.md LICENSE /src/
COPY tauraft /src/tauraft
COPY plugins /src/plugins
COPY primitives /src/primitives
COPY integrations /src/integrations
RUN python -m venv /opt/app && /opt/app/bin/pip install --no-cache-dir "/src[fsspec]" gunicorn s3fs

FROM python:3.15-slim
COPY --from=build /opt/app /opt/app
COPY examples/deploy/app/app.py examples/deploy/app/gunicorn.conf.py /app/
RUN : > /etc/machine-id && useradd --uid 10001 --create-home app
USER 10001
WORKDIR /app
ENV PATH=/opt/app/bin:$PATH
EXPOSE 4001 8000
CMD ["gunicorn", "app:application"]

FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install --yes --no-install-recommends default-jre-headless libzookeeper-java netcat-openbsd \
 && rm -rf /var/lib/apt/lists/*
EXPOSE 2181

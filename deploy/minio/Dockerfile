# MinIO for the compose example. Its makers no longer publish images, so this builds the last
# upstream commit from source. The Go checksum database verifies the download.
FROM golang:1.27-trixie AS build
RUN CGO_ENABLED=0 go install -trimpath -ldflags='-s -w' \
    github.com/minio/minio@v0.0.0-20260212201848-7aac2a2c5b7c

FROM debian:trixie-slim
COPY --from=build /go/bin/minio /usr/local/bin/minio
ENV MINIO_UPDATE=off
EXPOSE 9000 9001
ENTRYPOINT ["minio"]

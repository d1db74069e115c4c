# The command `floe` as an image. In the root of the repository:  docker build -f docs/Dockerfile -t floe .

FROM rust:1.100-trixie AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p floe

FROM debian:trixie-slim
COPY --from=build /src/target/release/floe /usr/local/bin/
RUN install -d -o 7401 -g 7401 /data
USER 7401:7401
WORKDIR /data
EXPOSE 7401 9101
ENTRYPOINT ["floe"]

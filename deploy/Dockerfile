# docker build -t starling -f deploy/Dockerfile .
FROM golang:1.27 AS build
WORKDIR /src
COPY . .
# --build-arg PGO=off compiles faster, without the profile.
ARG PGO
RUN make build && mkdir /data

FROM scratch
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/bin/starling /bin/starling
COPY --from=build --chown=65534:65534 /data /data
USER 65534:65534
WORKDIR /data
VOLUME /data
# Unlike STARLING_LISTEN, this variable does not override "listen" in a configuration file.
ENV PATH=/bin STARLING_LISTEN_DEFAULT=0.0.0.0:8701
EXPOSE 8701 8901 9001 9001/udp
ENTRYPOINT ["/bin/starling"]
CMD ["serve"]

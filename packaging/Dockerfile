# packaging/build makes the context: target/packages/image.
FROM scratch
COPY kv kv-server /usr/bin/
COPY LICENSE CRATES.gz /
# For backups to object stores.
COPY ca-certificates.crt /etc/ssl/certs/
# A new volume takes the owner of /var/lib/kv.
COPY --chown=65532:65532 state /var/lib
# It holds /tmp. COPY keeps the mode only of what is inside a directory.
COPY root /
USER 65532:65532
ENV PATH=/usr/bin KV_DATA=/var/lib/kv/data KV_CLIENT=0.0.0.0:7101 KV_PEER_LISTEN=0.0.0.0:7201 KV_HTTP=0.0.0.0:7301
EXPOSE 7101 7201 7301
CMD ["kv-server", "serve"]

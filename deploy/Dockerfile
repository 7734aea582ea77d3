# The image of brokers, nameservers and the `dledger` command. From the top of the repository:
#     docker build -f deploy/Dockerfile -t dledger .
ARG PYTHON=3.15

FROM python:${PYTHON}-slim AS build
COPY . /source
RUN python -m venv --without-pip /opt/dledger \
 && python -m pip --python /opt/dledger/bin/python install --no-cache-dir /source
# Libraries come with their symbols: 40 MB that nobody reads.
RUN apt-get update && apt-get install --yes --no-install-recommends binutils \
 && find /opt/dledger -name '*.so*' -type f -exec strip --strip-unneeded {} +

FROM python:${PYTHON}-slim
COPY --from=build /opt/dledger /opt/dledger
COPY deploy/healthy.py /opt/dledger/healthy.py
# OpenShift runs a container as an arbitrary user, who is in the group 0 and has no home.
RUN groupadd --system --gid 10001 dledger \
 && useradd --system --uid 10001 --gid dledger --home-dir /var/lib/dledger dledger \
 && install -d -o dledger -g 0 -m 0775 /var/lib/dledger \
 && install -d /etc/dledger
# A container has its addresses for itself: whatever reaches it is meant for it.
ENV PATH=/opt/dledger/bin:$PATH DLEDGER_BROKER__LISTEN_HOST=0.0.0.0 DLEDGER_UP_EXPOSE=auto
ENV HOME=/var/lib/dledger
USER 10001:10001
WORKDIR /var/lib/dledger
VOLUME /var/lib/dledger
# Nameserver; clients, other replicas, metrics and gRPC of a broker.
EXPOSE 9876 10911 10912 10913 8081
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["python", "/opt/dledger/healthy.py"]
ENTRYPOINT ["dledger"]
# A whole cluster, because the service containers of some CI systems cannot be given a command.
CMD ["up", "--no-console", "--timeout=120"]

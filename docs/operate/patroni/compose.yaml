# PostgreSQL that fails over. Clients connect to primary.pg.service.cluster. See ../postgresql.md.
name: pg
# The pause must be shorter than Patroni's `ttl`.
x-backup: {max-pause: 10s}

services:
  election:
    image: ${IMAGE}
    command:
      - sh
      - -c
      - >-
        exec /corebox etcd --name $${HOSTNAME%%.*}
        --advertise-client-urls http://$$HOSTNAME:2379 --initial-advertise-peer-urls http://$$HOSTNAME:2380
    environment:
      ETCD_DATA_DIR: /var/lib/postgresql/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_INITIAL_CLUSTER: "1=http://1.election.pg.service.cluster:2380,\
        2=http://2.election.pg.service.cluster:2380,3=http://3.election.pg.service.cluster:2380"
      ETCD_SELF_HEALING: "true"
      ETCD_AUTO_COMPACTION_RETENTION: 1h
    volumes: [election:/var/lib/postgresql, /usr/bin/corebox:/corebox:ro]
    deploy: {replicas: 3}
    x-service: {Peers: true, HealthCheck: "http://127.0.0.1:2379/health", HealthyAfter: 3s}

  db:
    image: ${IMAGE}
    command:
      - sh
      - -c
      - >-
        PATRONI_NAME=db$${HOSTNAME%%.*} PATRONI_POSTGRESQL_CONNECT_ADDRESS=$$HOSTNAME:5432
        PATRONI_RESTAPI_CONNECT_ADDRESS=$$HOSTNAME:8008 exec patroni /etc/patroni.yml
    init: true
    environment:
      PATRONI_SUPERUSER_USERNAME: postgres
      PATRONI_SUPERUSER_PASSWORD: ${PASSWORD}
      PATRONI_REPLICATION_USERNAME: replicator
      PATRONI_REPLICATION_PASSWORD: ${PASSWORD}
      PATRONI_RESTAPI_USERNAME: patroni
      PATRONI_RESTAPI_PASSWORD: ${PASSWORD}
    configs: [{source: patroni, target: /etc/patroni.yml}]
    volumes: [db:/var/lib/postgresql]
    stop_grace_period: 1m
    depends_on: [election]
    deploy: {replicas: 3}
    # A replica passes once commits may wait for it. A new one first copies the whole database.
    x-service: {Peers: true, HealthCheck: "http://127.0.0.1:8008/read-only-quorum", HealthyWithin: 1h}

  primary:
    image: ${IMAGE}
    command: haproxy -db -f /etc/haproxy.cfg
    init: true
    configs: [{source: haproxy, target: /etc/haproxy.cfg}]
    depends_on: [db]
    networks: [default, clients]
    deploy: {replicas: 2}
    x-service: {HealthCheck: "tcp:5432", HealthyAfter: 3s}

volumes: {election: , db: }
networks:
  clients: {name: pg-clients, internal: true}

configs:
  patroni:
    content: |
      scope: pg
      etcd3:
        hosts: [1.election.pg.service.cluster, 2.election.pg.service.cluster, 3.election.pg.service.cluster]
      restapi: {listen: "0.0.0.0:8008"}
      watchdog: {mode: "off"}
      postgresql:
        listen: 0.0.0.0:5432
        data_dir: /var/lib/postgresql/data
        pgpass: /tmp/pgpass
        pg_hba:
          - local all all peer
          - host all all all scram-sha-256
          - host replication replicator all scram-sha-256
      # Only the first start reads this. `patronictl edit-config` changes it later.
      bootstrap:
        initdb: [data-checksums, encoding: UTF8, locale: C.UTF-8]
        dcs:
          ttl: 20
          loop_wait: 2
          retry_timeout: 9
          # A commit waits for one of the two replicas, and only one that has all commits is promoted.
          synchronous_mode: quorum
          synchronous_mode_strict: true
          postgresql:
            use_pg_rewind: true
            parameters: {max_slot_wal_keep_size: 4GB, wal_receiver_timeout: 10s, wal_retrieve_retry_interval: 1s}
  haproxy:
    content: |
      resolvers cluster
        parse-resolv-conf
        timeout resolve 500ms
      listen primary
        bind :5432
        timeout connect 2s
        timeout client 24h
        timeout server 24h
        # A backup freezes the primary for a moment.
        timeout check 10s
        option httpchk OPTIONS /primary
        default-server check port 8008 inter 300ms rise 1 resolvers cluster init-addr none on-marked-down shutdown-sessions
        server db1 1.db.pg.service.cluster:5432
        server db2 2.db.pg.service.cluster:5432
        server db3 3.db.pg.service.cluster:5432

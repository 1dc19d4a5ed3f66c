# Fencepost and its PostgreSQL on one host. See docs/guides/containers.md.
name: fencepost

x-fencepost: &fencepost
  image: fencepost
  pull_policy: never
  env_file: settings.env
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    core: 0  # keys and payloads are in memory
    nofile: 65536

x-keys: &keys
  FENCEPOST_DATABASE_URL_FILE: /run/secrets/database-url
  FENCEPOST_KEYS_FILE: /run/secrets/keys
  FENCEPOST_ENDPOINT_KEYS_FILE: /run/secrets/endpoint-keys

services:
  postgres:
    image: postgres:17
    restart: unless-stopped
    shm_size: 256mb
    environment:
      POSTGRES_DB: fencepost
      POSTGRES_USER: owner
      POSTGRES_PASSWORD_FILE: /run/secrets/owner-password
    secrets: [owner-password, login-password]
    volumes:
      - database:/var/lib/postgresql/data
      - ./login.sql:/docker-entrypoint-initdb.d/login.sql:ro
    stop_grace_period: 60s
    healthcheck:
      # Over TCP, because the server that runs login.sql listens on its socket only.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=owner, --dbname=fencepost]
      interval: 5s
      start_period: 60s

  migrate:
    <<: *fencepost
    build:
      context: ../..
      dockerfile: Containerfile
    command: [migrate]
    environment:
      FENCEPOST_DATABASE_URL_FILE: /run/secrets/owner-url
    secrets: [owner-url]
    depends_on:
      postgres: {condition: service_healthy}

  dashboard:
    <<: *fencepost
    command: [dashboard]
    restart: unless-stopped
    environment:
      <<: *keys
      FENCEPOST_SECRET_KEY_FILE: /run/secrets/secret-key
    secrets: [database-url, keys, endpoint-keys, secret-key]
    ports: ["127.0.0.1:8080:8080"]
    depends_on:
      migrate: {condition: service_completed_successfully}
    stop_grace_period: 30s
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://localhost:8080/readyz')"]
      interval: 10s
      start_period: 60s

  worker:
    <<: *fencepost
    command: [worker]
    restart: unless-stopped
    environment: *keys
    secrets: [database-url, keys, endpoint-keys]
    depends_on:
      migrate: {condition: service_completed_successfully}
    # Covers the longest deadline that can be set. A worker exits as soon as its requests finish.
    stop_grace_period: 330s
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request as r; r.urlopen('http://localhost:9090/healthz')"]
      interval: 10s
      start_period: 60s

volumes:
  database:

# scripts/secrets.sh creates these.
secrets:
  owner-password: {file: ../../secrets/owner-password}
  login-password: {file: ../../secrets/login-password}
  owner-url: {file: ../../secrets/owner-url}
  database-url: {file: ../../secrets/database-url}
  keys: {file: ../../secrets/keys}
  endpoint-keys: {file: ../../secrets/endpoint-keys}
  secret-key: {file: ../../secrets/secret-key}

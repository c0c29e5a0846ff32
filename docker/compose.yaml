# A seed node (founder), any number of other nodes, and the embedded model. See docker/README.md.
#
#   docker/up 4                     build the image, make the secrets, start the founder and four joiners
#   docker/down                     remove the containers and their data
#
# Both scripts wrap `docker compose` (or docker-compose 1.28 and later), which you can also use directly. Scale down
# with docker/up: a container that is only stopped keeps its vote.

x-node: &node
  image: ${MESHNODE_IMAGE:-meshnode}
  build: &build
    context: ..
    dockerfile: docker/Dockerfile
    network: ${BUILD_NETWORK:-default}
    args:
      BASE_IMAGE: ${BASE_IMAGE:-python:3.14-slim}
      EXTRAS: ${EXTRAS:-dspy}
  command: start
  secrets: [mesh_key, node_token]
  volumes:
    - ${MESHNODE_APP_DIR:-../examples}:${MESHNODE_APP_MOUNT:-/app/examples}:ro
  # Only the data volume and temporary mounts are writable.
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 150s # drain_timeout_s plus 30 s
  # Restart after a crash or a failed join. A node that leaves the mesh exits 0 and stays stopped.
  restart: on-failure

x-settings: &settings
  MESHNODE_KEY_FILE: /run/secrets/mesh_key
  MESHNODE_APP: ${MESHNODE_APP:-examples.app:app}
  MESHNODE_WORKERS: ${MESHNODE_WORKERS:-1}
  # Needed for Prometheus and for the port below, which is published only on the host's loopback address.
  MESHNODE_HTTP_BIND: 0.0.0.0
  MESHNODE_TOKEN_FILE: /run/secrets/node_token
  LM_BASE: ${LM_BASE:-http://model:8000/v1}
  LM_MODEL: ${LM_MODEL:-tiny}
  # The gateway offers that server in the place of OpenAI.
  MESHNODE_PROVIDERS: openai
  OPENAI_BASE_URL: ${LM_BASE:-http://model:8000/v1}
  OPENAI_API_KEY: ${LM_KEY:-none}
  LM_KEY: ${LM_KEY:-none}
  MESHNODE_ACCEPT_APPS: /var/lib/meshnode/apps

services:
  founder:
    <<: *node
    hostname: founder
    environment:
      <<: *settings
      MESHNODE_NAME: founder
    volumes:
      - ${MESHNODE_APP_DIR:-../examples}:${MESHNODE_APP_MOUNT:-/app/examples}:ro
      - founder-data:/var/lib/meshnode
    ports: ["127.0.0.1:${MESHNODE_PAGE_PORT:-7705}:7705", "127.0.0.1:${JOIN_PORT:-7700}:7700"]
    depends_on: [model]

  # The image declares a data volume, so each replica keeps its own state and identity across restarts.
  node:
    <<: *node
    environment:
      <<: *settings
      MESHNODE_SEEDS: founder:7700
    depends_on: [founder, model]

  model:
    image: ${MESHNODE_IMAGE:-meshnode}
    build: *build
    command: lm serve --host 0.0.0.0 --port 8000
    healthcheck:
      test: ["CMD", "python3", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/healthz', timeout=4)"]
      interval: 10s
      timeout: 5s
      start_period: 20s
    read_only: true
    tmpfs: [/tmp, /var/lib/meshnode]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: on-failure

  prometheus:
    profiles: [observe]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.1.0}
    command: --config.file=/etc/prometheus/compose.yml --storage.tsdb.path=/prometheus
    secrets: [node_token]
    group_add: ["10001"] # may read the token
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus-data:/prometheus"]
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]

  grafana:
    profiles: [observe]
    image: ${GRAFANA_IMAGE:-grafana/grafana:11.4.0}
    # Anonymous read-only access; there is no login.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/meshnode.json
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/meshnode.json:/var/lib/grafana/dashboards/meshnode.json:ro
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    depends_on: [prometheus]

secrets:
  mesh_key:
    file: ${MESHNODE_KEY:-./mesh.key}
  node_token:
    file: ${NODE_TOKEN_FILE:-./node.token}

volumes:
  founder-data:
  prometheus-data:

# Each key of a service in the Compose specification. The settings need not make sense together.
services:
  base: {image: busybox}
  all:
    extends: base
    annotations: {a: b}
    attach: false
    blkio_config:
      weight: 300
      weight_device: [{path: /dev/sda, weight: 400}]
      device_read_bps: [{path: /dev/sda, rate: 12mb}]
      device_write_bps: [{path: /dev/sda, rate: 1024k}]
      device_read_iops: [{path: /dev/sda, rate: 120}]
      device_write_iops: [{path: /dev/sda, rate: 30}]
    build:
      context: .
      dockerfile_inline: "FROM busybox\nRUN echo $$HOME\n"
      args: {A: b}
      ssh: [SSH_KEY]
      additional_contexts: {other: .}
      secrets: [file]
      extra_hosts: ["a:10.0.0.1"]
      shm_size: 1m
      ulimits: {nofile: 10}
      tags: [other]
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    cgroup: private
    cgroup_parent: parent
    command: sh -c 'echo $$HOME'
    configs: [{source: inline, target: /inline, uid: "1", gid: "2", mode: 0o440}]
    container_name: all
    cpu_count: 1
    cpu_percent: 50
    cpu_period: 100000
    cpu_quota: 50000
    cpu_rt_period: 1000
    cpu_rt_runtime: 100
    cpu_shares: 512
    cpus: 0.5
    cpuset: "0"
    credential_spec: {file: spec.json}
    depends_on: {base: {condition: service_started, restart: true, required: false}}
    deploy:
      mode: replicated
      endpoint_mode: vip
      replicas: 1
      labels: {a: b}
      rollback_config: {parallelism: 1, delay: 1s}
      update_config: {order: start-first, monitor: 1m, max_failure_ratio: 0.1}
      resources:
        limits: {cpus: "0.5", memory: 64m, pids: 10}
        reservations:
          memory: 32m
          devices: [{capabilities: [gpu], count: all}]
          generic_resources: [{discrete_resource_spec: {kind: ssd, value: 1}}]
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 2, window: 1m}
    develop: {watch: [{path: ., action: sync+exec, target: /app, ignore: [a], exec: {command: "true"}}]}
    device_cgroup_rules: ["c 1:3 mr"]
    devices: ["/dev/null:/dev/other:r", vendor.com/gpu=0]
    dns: 10.0.0.1
    dns_opt: [ndots:1]
    dns_search: example.com
    domainname: example.com
    entrypoint: []
    env_file: [{path: missing.env, required: false}]
    environment: {A: "line\nbreak", B: "$$dollar", UNSET: null}
    expose: [81, 82-83/udp]
    external_links: ["other:alias"]
    extra_hosts: {a: [10.0.0.1, "::1"]}
    gpus: all
    group_add: [44, video]
    healthcheck: {test: "true", interval: 1.5s, timeout: 1m30s, retries: 2, start_period: 1s, start_interval: 1s}
    hostname: all
    image: busybox
    init: true
    ipc: shareable
    isolation: default
    label_file: [labels]
    labels: {a: "<&>"}
    links: ["base:alias"]
    logging: {driver: local, options: {max-file: 2}}
    mac_address: "02:00:00:00:00:01"
    mem_limit: 64m
    mem_reservation: 32m
    mem_swappiness: 10
    memswap_limit: -1
    models: {small: {endpoint_var: URL, model_var: MODEL}}
    networks:
      back: {aliases: [a], ipv4_address: 10.77.0.9, link_local_ips: [169.254.1.1], priority: 1, gw_priority: 1, driver_opts: {a: b}}
    oom_kill_disable: true
    oom_score_adj: 10
    pid: host
    pids_limit: 10
    platform: linux/amd64
    ports: ["127.0.0.1:8000-8001:80-81/udp", {target: 90, name: web, app_protocol: http}]
    post_start: [{command: "true", user: root, privileged: true, working_dir: /, environment: [A=b]}]
    pre_stop: [{command: ["true"]}]
    privileged: true
    profiles: [on]
    pull_policy: every_12h
    read_only: true
    restart: on-failure:3
    runtime: runc
    scale: 1
    secrets: [file, {source: variable, target: other}]
    security_opt: [no-new-privileges]
    shm_size: 1gb
    stdin_open: true
    stop_grace_period: 1m30s
    stop_signal: SIGUSR1
    storage_opt: {size: 1G}
    sysctls: {net.core.somaxconn: 1024}
    tmpfs: /run
    tty: true
    ulimits: {nproc: 10, nofile: {soft: 10, hard: 20}}
    user: "1:2"
    userns_mode: host
    uts: host
    volumes:
      - ./folder:/folder:ro,z
      - /anonymous
      - {type: volume, source: data, target: /data, volume: {nocopy: true, subpath: a}}
      - {type: bind, source: /a, target: /a, bind: {create_host_path: false, propagation: rslave}}
      - {type: tmpfs, target: /t, tmpfs: {size: 1m, mode: 0o700}}
      - {type: image, source: busybox, target: /i, image: {subpath: bin}}
    working_dir: /
  others:
    image: busybox
    network_mode: host
    use_api_socket: true
    volumes_from: [base]
    models: [small]
  provided:
    provider: {type: cloud, options: {size: 1, zones: [a, b]}}
models:
  small: {model: ai/small, context_size: 10, runtime_flags: ["--a"]}
networks:
  back:
    driver: bridge
    driver_opts: {a: b}
    attachable: true
    internal: true
    enable_ipv6: false
    labels: {a: b}
    ipam: {driver: default, options: {a: b}, config: [{subnet: 10.77.0.0/24, ip_range: 10.77.0.0/25, gateway: 10.77.0.1, aux_addresses: {a: 10.77.0.2}}]}
volumes:
  data: {driver: local, driver_opts: {type: none, o: bind, device: /srv}, labels: {a: b}}
secrets:
  file: {file: labels}
  variable: {environment: HOME}
configs:
  inline: {content: "a\n$$b\n"}

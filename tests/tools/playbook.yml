- hosts: localhost
  connection: local
  gather_facts: false
  vars:
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
  tasks:
    - community.docker.docker_network:
        {name: mine, driver: overlay, driver_options: "{{ network_options }}", attachable: true}
    - community.docker.docker_secret: {name: key, data: s3cret}
      register: key
    - community.docker.docker_config: {name: site, data: open}
      register: site
    - community.docker.docker_node:
        {hostname: "{{ item }}", labels: {zone: a}, labels_state: replace}
      loop: [w1, w2]
    - community.docker.docker_swarm_service:
        name: shop
        image: host
        command: [sleep, "1000"]
        replicas: 2
        env: {A: b}
        networks: [mine]
        publish: [{published_port: 8080, target_port: 80}]
        secrets: [{secret_id: "{{ key.secret_id }}", secret_name: key, filename: /run/secrets/key}]
        configs: [{config_id: "{{ site.config_id }}", config_name: site, filename: /run/site}]
        placement: {constraints: [node.labels.zone == a]}
        resolve_image: false
    - community.docker.docker_swarm_info: {nodes: true, services: true, tasks: true}
      register: swarm
      until: swarm is success  # the module fails on a task that has not started yet
      retries: 60
      delay: 1
    - assert: {that: swarm.docker_swarm_active and 'shop' in swarm.services | map(attribute='Name')}
    - community.docker.docker_node_info: {name: w1}
    - community.docker.docker_swarm_service_info: {name: shop}

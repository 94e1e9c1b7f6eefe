# Works out the options in config.yaml. A variable such as quorate_address may refer to other variables of its host, so
# each host stores its own values as facts, which the other hosts can read.

- name: Store this host's address
  ansible.builtin.set_fact:
    quorate_host: "{{ quorate_address | string | trim | replace('[', '') | replace(']', '') }}"

# A host's own name often resolves to 127.0.1.1 there, and its default route may use another interface.
- name: Look up this host's name on another host
  ansible.builtin.command:
    argv: [getent, ahosts, "{{ quorate_host }}"]
  delegate_to: "{{ groups[quorate_group] | reject('equalto', inventory_hostname) | first | default(inventory_hostname) }}"
  register: quorate_lookup
  changed_when: false
  # Without an address, a run would remove node-ip, and the server might move to another interface.
  failed_when: quorate_lookup.rc != 0 and groups[quorate_group] | length > 1
  check_mode: false
  when: quorate_host is not match(quorate_ip_pattern) and 'node-ip' not in quorate_config

- name: Store this host's options
  ansible.builtin.set_fact:
    quorate_host_options: "{{ defaults | combine(quorate_config) }}"
  vars:
    is_ip: "{{ quorate_host is match(quorate_ip_pattern) }}"
    resolved: >-
      {{ quorate_lookup.stdout_lines | default([]) | map('split') | map('first') | reject('match', '127[.]|::1$') | list }}
    own: "{{ ansible_facts.all_ipv4_addresses | default([]) + ansible_facts.all_ipv6_addresses | default([]) }}"
    # An address behind NAT is of no use as node-ip.
    usable: "{{ (resolved | select('in', own) | list) if own else resolved }}"
    defaults: >-
      {{ {'etcd-user': 'quorate'}
         | combine({} if 'token' in quorate_config else {'token-file': '/etc/quorate/token'})
         | combine({'node-ip': quorate_host} if is_ip | bool else {'advertise-host': quorate_host})
         | combine({'node-ip': usable[0]} if usable else {}) }}

- name: Store this host's URL
  ansible.builtin.set_fact:
    quorate_url: "https://{{ ('[' ~ host ~ ']') if ':' in host else host }}:{{ port }}"
  vars:
    options: "{{ quorate_host_options }}"
    bound: "{{ options['bind-address'] | default('', true) | regex_replace('^(0[.]0[.]0[.]0|::)$', '') }}"
    node_ip: "{{ [options['node-ip'] | default(quorate_host, true)] | flatten | first | split(',') | first | trim }}"
    host: "{{ options['advertise-host'] | default('', true) or bound or node_ip }}"
    port: "{{ options['supervisor-port'] | default(9345, true) }}"

# The hosts that --limit has left out have no facts, so their URLs can only come from the inventory.
- name: Check that the URLs of all servers are known
  ansible.builtin.assert:
    that: >-
      groups[quorate_group] | difference(ansible_play_hosts_all) | length == 0
      or quorate_url | urlsplit('hostname') == from_inventory | lower
    fail_msg: Run the role on all hosts in the group, because their addresses do not come from the inventory alone.
    quiet: true
  vars:
    variables: "{{ hostvars[inventory_hostname] }}"
    from_inventory: "{{ variables.quorate_address | default(variables.ansible_host | default(inventory_hostname)) }}"

- name: Store the cluster's options
  ansible.builtin.set_fact:
    quorate_cluster_options: >-
      {{ {} if has_database | bool
         else {'server': urls.split()} if groups[quorate_group] | length > 1
         else {'supervisor-port': 9345} }}
  vars:
    # Servers that share a database find each other there.
    has_database: "{{ quorate_config['datastore-endpoint'] | default('', true) is match('(?i)postgres|mysql|https?:') }}"
    urls: >-
      {% for name in groups[quorate_group] %}
      {% set variables = hostvars[name] %}
      {% if 'quorate_url' in variables %}
      {{ variables.quorate_url }}
      {% else %}
      {% set host = variables.quorate_address | default(variables.ansible_host | default(name)) %}
      https://{{ ('[' ~ host ~ ']') if ':' in host else host }}:{{ quorate_url | urlsplit('port') }}
      {% endif %}
      {% endfor %}

- name: Check the source of the package
  ansible.builtin.assert:
    that: >-
      (quorate_releases ~ quorate_public_key == '') if quorate_package
      else (quorate_releases is match('https://|file://|/') and quorate_version != '')
    fail_msg: >-
      Set either quorate_package, or quorate_releases (an https:// URL or an absolute path) and quorate_version.
      quorate_public_key requires quorate_releases.
    quiet: true

- name: Work out the options
  ansible.builtin.import_tasks: options.yaml

- name: Install the given package
  ansible.builtin.import_tasks: package.yaml
  vars:
    quorate_package_file: "{{ quorate_package }}"
  when: quorate_package != ''

- name: Install from a release
  ansible.builtin.include_tasks: release.yaml
  when: quorate_package == ''

- name: Write the token
  ansible.builtin.copy:
    content: "{{ quorate_token }}\n"
    dest: /etc/quorate/token
    mode: "0600"
  no_log: true

- name: Write the configuration
  ansible.builtin.template:
    src: config.yaml.j2
    dest: /etc/quorate/config.yaml
    mode: "0600"
    validate: quorate server --config %s --print-config
  notify: Restart the servers one at a time

# Do not block here, because the servers of a new cluster wait for each other before they become ready.
- name: Start the server
  ansible.builtin.systemd_service:
    name: quorate-server
    state: started
    enabled: true
    no_block: true
  register: quorate_start

- name: Wait until the server is ready
  ansible.builtin.command: quorate status --ready
  changed_when: false
  register: quorate_ready
  until: quorate_ready.rc == 0
  retries: 60
  delay: 5
  when: not ansible_check_mode

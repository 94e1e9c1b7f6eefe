# Installs quorate_package_file, which is a Debian package or an RPM on the machine that runs ansible-playbook.
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ quorate_package_file }}"
    dest: "/var/cache/quorate.{{ 'rpm' if quorate_package_file.endswith('.rpm') else 'deb' }}"
    mode: "0644"

- name: Install the Debian package
  ansible.builtin.apt:
    deb: /var/cache/quorate.deb
  when: not quorate_package_file.endswith('.rpm')
  notify: Restart the servers one at a time

# The package needs no repository, so rpm is enough. The dnf module would need the system's Python, which is too old for
# current versions of Ansible on RHEL 8.
- name: Install the RPM
  when: quorate_package_file.endswith('.rpm')
  block:
    - name: Check whether this version is installed
      ansible.builtin.shell: rpm --query "$(rpm --query --package /var/cache/quorate.rpm)"
      register: quorate_installed
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Install or upgrade the RPM
      ansible.builtin.command: rpm --upgrade /var/cache/quorate.rpm
      when: quorate_installed.rc != 0
      changed_when: true
      notify: Restart the servers one at a time

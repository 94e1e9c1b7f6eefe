# Installs the package for this host's distribution and architecture from quorate_releases. The machine that runs
# ansible-playbook downloads and verifies the package, so the hosts need no internet access.
- name: Detect the distribution and the architecture
  ansible.builtin.setup:
    gather_subset: ["!all"]
  when: ansible_facts.os_family is not defined or ansible_facts.architecture is not defined

- name: Download and install the package
  vars:
    quorate_release_url: "{{ quorate_releases | regex_replace('^/', 'file:///') }}/v{{ quorate_version }}"
    quorate_deb_architectures: {x86_64: amd64, aarch64: arm64}
    quorate_deb_name: "quorate_{{ quorate_version }}_{{ quorate_deb_architectures[ansible_facts.architecture] }}.deb"
    quorate_rpm_name: "quorate-{{ quorate_version }}-1.{{ ansible_facts.architecture }}.rpm"
    quorate_package_name: "{{ quorate_deb_name if ansible_facts.os_family == 'Debian' else quorate_rpm_name }}"
    quorate_package_file: "{{ quorate_download.path }}/{{ quorate_package_name }}"
    quorate_checksums: "{{ quorate_download.path }}/SHA256SUMS"
  block:
    - name: Download the package
      delegate_to: localhost
      check_mode: false
      vars:
        ansible_become: false
      block:
        - name: Create a download directory
          ansible.builtin.tempfile:
            state: directory
          register: quorate_download
          changed_when: false

        - name: Download the checksums
          ansible.builtin.get_url:
            url: "{{ quorate_release_url }}/{{ item }}"
            dest: "{{ quorate_download.path }}/{{ item }}"
            mode: "0600"
          loop: "{{ ['SHA256SUMS', 'SHA256SUMS.sig'] if quorate_public_key else ['SHA256SUMS'] }}"
          changed_when: false

        - name: Verify the signature of the checksums
          ansible.builtin.command: >-
            openssl dgst -sha256 -verify {{ quorate_public_key | quote }}
            -signature {{ quorate_checksums | quote }}.sig {{ quorate_checksums | quote }}
          when: quorate_public_key != ''
          changed_when: false

        - name: Download the package and verify its checksum
          ansible.builtin.get_url:
            url: "{{ quorate_release_url }}/{{ quorate_package_name }}"
            dest: "{{ quorate_package_file }}"
            checksum: "sha256:file://{{ quorate_checksums }}"
            mode: "0600"
          changed_when: false

    - name: Install the package
      ansible.builtin.import_tasks: package.yaml
  always:
    - name: Remove the download directory
      ansible.builtin.file:
        path: "{{ quorate_download.path }}"
        state: absent
      delegate_to: localhost
      check_mode: false
      vars:
        ansible_become: false
      when: quorate_download.path is defined
      changed_when: false

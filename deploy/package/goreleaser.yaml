# The GoReleaser configuration for `make release`. release.sh sets the variables and fills bin/stage.
# Every file has a fixed owner, mode and time, so that the output does not depend on the user, the umask or the clock.
version: 2
project_name: starling
dist: bin/stage/dist

snapshot:
  version_template: "{{ .Env.DEB_VERSION }}"

builds:
  - main: ./cmd/starling
    targets: [linux_amd64, linux_arm64, darwin_amd64, darwin_arm64]
    tool: "{{ .Env.GO }}"
    env: [CGO_ENABLED=0]
    flags: ["-pgo={{ .Env.PGO }}", -trimpath]
    ldflags: ["{{ .Env.GO_LDFLAGS }}"]
    tags: ["{{ .Env.GO_TAGS }}"]
    mod_timestamp: "{{ .CommitTimestamp }}"

archives:
  - name_template: "starling_{{ .Env.VERSION }}_{{ .Os }}_{{ .Arch }}"
    wrap_in_directory: true
    builds_info: &program {owner: root, group: root, mode: 0755, mtime: "{{ .CommitDate }}"}
    files:
      - src: LICENSE
        info: &text {owner: root, group: root, mode: 0644, mtime: "{{ .CommitDate }}"}
      - {src: deploy/starling.service, strip_parent: true, info: *text}
      - {src: deploy/starling-follow.service, strip_parent: true, info: *text}
      - {src: deploy/starling.conf, strip_parent: true, info: *text}
      - {src: bin/stage/THIRD-PARTY-LICENSES, strip_parent: true, info: *text}
      - {src: bin/stage/completions, dst: completions, info: *text}

nfpms:
  - formats: [deb]
    file_name_template: "starling_{{ .Env.VERSION }}_{{ .Arch }}"
    section: database
    priority: optional
    maintainer: "{{ .Env.MAINTAINER }}"
    description: |-
      Leaderless, replicated key-value store
      Starling stores keys on a cluster of equal nodes, and serves HTTP and Redis
      clients. This package contains the server and the command-line tools.
    dependencies: [systemd | systemd-standalone-sysusers | systemd-sysusers]
    recommends: [ca-certificates]
    mtime: "{{ .CommitDate }}"
    contents:
      - {src: bin/stage/debian.service, dst: /usr/lib/systemd/system/starling.service, file_info: *text}
      - {src: bin/stage/debian-follow.service, dst: /usr/lib/systemd/system/starling-follow.service, file_info: *text}
      - {src: deploy/starling.conf, dst: /usr/lib/sysusers.d/starling.conf, file_info: *text}
      - {src: bin/stage/completions/starling.bash, dst: /usr/share/bash-completion/completions/starling, file_info: *text}
      - {src: bin/stage/completions/_starling, dst: /usr/share/zsh/vendor-completions/_starling, file_info: *text}
      - {src: bin/stage/completions/starling.fish, dst: /usr/share/fish/vendor_completions.d/starling.fish, file_info: *text}
      - {src: bin/stage/copyright, dst: /usr/share/doc/starling/copyright, file_info: *text}
      - {src: bin/stage/THIRD-PARTY-LICENSES, dst: /usr/share/doc/starling/THIRD-PARTY-LICENSES, file_info: *text}
      - {src: bin/stage/changelog.gz, dst: /usr/share/doc/starling/changelog.gz, file_info: *text}
      - {src: CHANGELOG.md, dst: /usr/share/doc/starling/CHANGELOG.md, file_info: *text}
      - {src: docs/upgrading.md, dst: /usr/share/doc/starling/upgrading.md, file_info: *text}
      - {src: bin/stage/node.toml, dst: /usr/share/doc/starling/examples/node.toml, file_info: *text}
      - {src: bin/stage/starling.1.gz, dst: /usr/share/man/man1/starling.1.gz, file_info: *text}
      - {type: dir, dst: /etc/starling, file_info: *program}
    scripts:
      postinstall: deploy/package/postinst
      preremove: deploy/package/prerm
      postremove: deploy/package/postrm

checksum:
  name_template: SHA256SUMS

release:
  disable: true

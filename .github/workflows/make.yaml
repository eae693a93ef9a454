# One target of make, as root on Debian 12. The other workflows call this one.
name: make

on:
  workflow_call:
    inputs:
      target:
        description: The target, and any variables for it
        type: string
        required: true
      runner:
        type: string
        default: ubuntu-24.04

permissions:
  contents: read

jobs:
  make:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 180
    container:
      image: golang:bookworm  # Debian 12 with git, make, gcc, and Go, which builds Kubernetes
      options: --privileged --init  # network namespaces, BPF, control groups
      volumes:
        - /var/lib/containers  # Podman's storage cannot be on overlayfs
    env:
      JUNEAU_REQUIRE_ALL: "1"
      TARGET: ${{ inputs.target }}
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the upgrade test installs an earlier commit
          persist-credentials: false
      - name: Let root use the runner's clone
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Allow user namespaces, which tests/run creates as an ordinary user
        run: |
          restriction=/proc/sys/kernel/apparmor_restrict_unprivileged_userns  # the runner's kernel is Ubuntu's
          if [ -e "$restriction" ]; then echo 0 >"$restriction"; fi
      - uses: mamba-org/setup-micromamba@v3  # for Helm, the other Pythons and other programs that Debian lacks
        with:
          init-shell: none
          generate-run-shell: false
      - name: Cache the build of Kubernetes
        if: startsWith(inputs.target, 'e2e') && !endsWith(inputs.target, '-sample')
        uses: actions/cache@v5
        with:
          path: ~/.cache/juneau/kubernetes-*
          key: kubernetes-${{ hashFiles('e2e/newest', 'e2e/go.*', 'e2e/conformance/*', 'e2e/coredns/*') }}
      - name: Install Podman
        if: startsWith(inputs.target, 'e2e-kind')
        run: |
          apt-get update -qq
          apt-get install -y -qq podman
          printf '%s\n' '[engine]' 'cgroup_manager = "cgroupfs"' 'events_logger = "file"' >/etc/containers/containers.conf
      - name: Get the image of the other architecture
        if: contains(inputs.target, 'OTHER_IMAGE=')
        uses: actions/download-artifact@v7
        with:
          name: image
          path: dist/other
      - name: make ${{ inputs.target }}
        run: xargs make <<<"$TARGET"
      - name: Keep the cluster's logs
        if: failure() && startsWith(inputs.target, 'e2e')
        uses: actions/upload-artifact@v6
        with:
          name: logs of ${{ inputs.target }}
          path: build/e2e-logs
          if-no-files-found: ignore
      - name: Keep the image
        if: inputs.target == 'image'
        uses: actions/upload-artifact@v6
        with:
          name: image
          path: dist/juneau-*.tar
          if-no-files-found: error
      - name: Keep the manual's site for the release
        if: inputs.target == 'docs' && github.ref_type == 'tag' && vars.PUBLISH_SITE == 'true'
        uses: actions/upload-pages-artifact@v4
        with:
          path: build/docs
          retention-days: 30  # the default is one day, after which a failed job `site` could not be repeated
      - name: Keep the files of the release
        if: startsWith(inputs.target, 'release ')
        uses: actions/upload-artifact@v6
        with:
          name: release
          path: dist/release
          if-no-files-found: error

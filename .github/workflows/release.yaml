# The tag vVERSION publishes the files of `make release` on the repository's release page, and the image and the chart in its registry.
# If the repository's owner has turned them on, the jobs `pypi` and `site` publish the wheels and the manual; see docs/design/maintaining.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  names:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.names.outputs.version }}
      repository: ${{ steps.names.outputs.repository }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: names
        name: Check that the tag names the package's version
        run: |
          version=$(scripts/version)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "release: the tag is $GITHUB_REF_NAME, but juneau/__init__.py has the version $version" >&2
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"
          echo "repository=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"

  ci:
    needs: names
    uses: ./.github/workflows/ci.yaml

  test-all:  # ci.yaml leaves out the functions of tests/nightly.txt
    needs: names
    uses: ./.github/workflows/make.yaml
    with:
      target: test-all

  arm64:
    needs: names
    uses: ./.github/workflows/make.yaml
    with:
      target: image
      runner: ubuntu-24.04-arm

  build:
    needs: [names, arm64]
    uses: ./.github/workflows/make.yaml
    with:
      target: >-
        release REPOSITORY=${{ needs.names.outputs.repository }}
        OTHER_IMAGE=dist/other/juneau-${{ needs.names.outputs.version }}.tar
        JUNEAU_SOURCE_URL=${{ github.server_url }}/${{ github.repository }}

  publish:
    needs: [names, ci, test-all, build]
    runs-on: ubuntu-24.04  # has skopeo, Helm and gh
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      VERSION: ${{ needs.names.outputs.version }}
      REPOSITORY: ${{ needs.names.outputs.repository }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - run: sha256sum --check SHA256SUMS
      - name: Publish the image, under the digest that the chart names
        run: |
          skopeo login --username "$GITHUB_ACTOR" --password-stdin "${REPOSITORY%%/*}" <<<"$GH_TOKEN"
          skopeo copy --all --preserve-digests "oci-archive:juneau-$VERSION.tar" "docker://$REPOSITORY:$VERSION"
      - name: Publish the chart
        run: |
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "${REPOSITORY%%/*}" <<<"$GH_TOKEN"
          helm push "juneau-$VERSION.tgz" "oci://$REPOSITORY/charts"
          helm push "juneau-tenant-$VERSION.tgz" "oci://$REPOSITORY/charts"
      - name: Publish the release page
        run: gh release create "v$VERSION" --verify-tag --title "juneau $VERSION" --notes-file NOTES.md ./*

  pypi:
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    strategy:
      max-parallel: 1  # juneau-net comes first, because the other package depends on it
      matrix:
        package: [juneau-net, juneau-credential-proxy]
    # PyPI accepts only one pending publisher for the same workflow and environment, so each package has its own environment.
    environment:
      name: pypi-${{ matrix.package }}
      url: https://pypi.org/project/${{ matrix.package }}/
    permissions:
      id-token: write  # for trusted publishing
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - run: sha256sum --check SHA256SUMS
      - name: Choose the package's wheels
        env:
          PACKAGE: ${{ matrix.package }}
        run: |
          mkdir dist
          mv "${PACKAGE//-/_}"-*.whl dist/
      - uses: pypa/gh-action-pypi-publish@release/v1

  site:
    if: vars.PUBLISH_SITE == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    permissions:
      id-token: write
      pages: write
    steps:
      - id: deploy
        name: Publish the site that `make docs` has built in the job ci
        uses: actions/deploy-pages@v4

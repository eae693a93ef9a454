# Values of the chart deploy/tenant that turn the credential proxy on. See docs/operate/credential-proxy.md.
vpcSpec:
  virtualServices:
    credential-proxy: {enabled: true}
    dns:
      aliases: {api.example.com: credential-proxy, git.example.com: credential-proxy}

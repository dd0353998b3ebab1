blank_issues_enabled: true
contact_links:
  - name: Report a vulnerability
    url: https://github.com/kvtier/kvtier/security/advisories/new
    about: Report security problems privately, as SECURITY.md describes, and never in a public issue.

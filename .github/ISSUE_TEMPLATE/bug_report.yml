name: Bug report
description: p2pnode fails, or does something other than its manual says.
body:
  - type: markdown
    attributes:
      value: >-
        **This report is public.** Attach no key, home, invitation or data of a site. If the bug breaks a claim of the
        threat model, report it in private, as `SECURITY.md` describes.
  - type: textarea
    id: behaviour
    attributes:
      label: What happened, and what did you expect?
      description: Give the whole error message, if there is one.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we repeat it?
      description: Give the commands or a short script. A line of `p2pnode testnet` or `p2pnode simulate` is best.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: Give the output of `p2pnode --version`, and your versions of Python, torch and the operating system.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `p2pnode doctor`
      description: >-
        Run `p2pnode doctor HOME` with the folder of the affected node. It changes no file, and contacts the node's
        peers and relays. **Read the output before you paste it, and remove what is confidential.** It has paths, the
        names and addresses of members and relays, and the site's number of samples. Its notes can name columns and
        values of your data. If the bug concerns a GPU, add the output of `p2pnode doctor --device`, which names no
        host, user or path. Leave this empty if the bug involves neither a home nor a GPU.
      render: text

"""Who may do what: roles, tokens, passwords and single sign-on."""

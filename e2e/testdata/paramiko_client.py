"""Logs in with each method that paramiko has, and prints what happens. The argument is HOST:PORT."""
import sys

import paramiko

methods = {
    "key": lambda t, account: t.auth_publickey(account, paramiko.ECDSAKey.generate()),
    "password": lambda t, account: t.auth_password(account, "swordfish", fallback=False),
    "interactive": lambda t, account: t.auth_interactive(account, lambda *question: sys.exit("a question")),
}
for name, log_in in methods.items():
    for account in "deploy", "root":
        with paramiko.Transport(paramiko.ProxyCommand("iapmesh connect " + sys.argv[1])) as t:
            t.banner_timeout = t.handshake_timeout = t.auth_timeout = 120
            t.start_client()
            try:
                log_in(t, account)
            except paramiko.AuthenticationException as e:
                print(name, account, "timeout" if "timeout" in str(e) else t.auth_handler.banner.decode().split(".")[0])
                continue
            session = t.open_session()
            session.exec_command("echo $USER")
            print(name, session.makefile().read().decode().strip())

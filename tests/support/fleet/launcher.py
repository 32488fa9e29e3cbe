"""``diloco-learner`` under a name whose torchrun and ranks are forked too.

After SIGTERM it would wait for its fork server, so only tests in fresh processes may stop it.
"""

from learner_client.cli import main

if __name__ == "__main__":
    main()

# Compose resolves ./ from the folder of its first file. This one comes first in compose.env, so that
# ./data in your own Compose files is here. Those files come last, because later ones win.
services: {}

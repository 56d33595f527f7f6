#!/bin/sh
# `make torch`: tests the backend for torchrun, in a separate environment in the user's cache.
# With TORCH_PYTHON=path, it uses the PyTorch of that Python, without changing it.
set -eu
cd "$(dirname "$0")/.."
venv="${XDG_CACHE_HOME:-$HOME/.cache}/kvorum/torch/$(echo "$PWD ${TORCH_PYTHON:-}" | cksum | cut -d' ' -f1)"
python="$venv/bin/python"

MAKEFLAGS='' make --no-print-directory "$venv/.ready" VENV="$venv" PYTHON="${TORCH_PYTHON:-${PYTHON:-python3}}"
if [ -n "${TORCH_PYTHON:-}" ]; then
    "$TORCH_PYTHON" -c "import importlib.util as u; print(u.find_spec('torch').origin.rsplit('/', 2)[0])" \
        >"$("$python" -c 'import site; print(site.getsitepackages()[0])')/torch.pth"
else
    "$python" -m pip install --quiet --index-url https://download.pytorch.org/whl/cpu torch numpy
fi
exec "$python" -m pytest tests/integration/integrations/torch_rendezvous_tests.py "$@"

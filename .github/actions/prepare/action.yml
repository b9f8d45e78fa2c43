name: Prepare the runner
description: Install Python, and make room for PyTorch's CUDA libraries.
inputs:
  python:
    description: Python's version
    default: "3.14"
runs:
  using: composite
  steps:
    - name: Remove toolchains that we do not use
      if: runner.environment == 'github-hosted'
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      shell: bash
    - uses: actions/setup-python@v6
      with:
        python-version: ${{ inputs.python }}

# Sourced by the scripts that run many tests: it puts the tests' folders in memory, if there is room.
# Nodes flush their files at every step. In memory that is free, and tests of real nodes take a seventh less CPU time.
# Only a failed test keeps its folder there.
if [ "$(df -Pk /dev/shm 2> /dev/null | awk 'NR == 2 { print int($4 / 2^20) }')" -ge 8 ] 2> /dev/null &&
  ! grep -q ' /dev/shm .*noexec' /proc/mounts; then
  export PYTEST_DEBUG_TEMPROOT=${PYTEST_DEBUG_TEMPROOT:-/dev/shm}
  export PYTEST_ADDOPTS="-o tmp_path_retention_policy=failed ${PYTEST_ADDOPTS:-}"
fi

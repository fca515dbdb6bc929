package blobfile

import (
	"errors"
	"os"
	"syscall"
	"testing"
)

func TestOnlyLastingProbeErrorsMeanUnsupported(t *testing.T) {
	for errno, lasting := range map[syscall.Errno]bool{
		syscall.EOPNOTSUPP: true, syscall.ENOSYS: true, syscall.EINVAL: true, syscall.EPERM: true,
		syscall.ENOSPC: false, syscall.EDQUOT: false, syscall.ENOMEM: false, syscall.EIO: false,
	} {
		err := classifyProbeError(os.NewSyscallError("fallocate", errno))
		if errors.Is(err, errors.ErrUnsupported) != lasting || errors.Is(err, ErrProbeFailed) == lasting || !errors.Is(err, errno) {
			t.Errorf("%v became %v", errno, err)
		}
	}
}

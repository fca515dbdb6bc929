package enginetest

import (
	"os"
	"os/exec"
)

// SelfCommand returns a command that runs the current test binary as a child process.
// If the binary was built for another processor, STARLING_TEST_EMULATOR must name the
// program that runs it, such as qemu-aarch64.
func SelfCommand(args ...string) *exec.Cmd {
	if emulator := os.Getenv("STARLING_TEST_EMULATOR"); emulator != "" {
		return exec.Command(emulator, append([]string{os.Args[0]}, args...)...)
	}
	return exec.Command(os.Args[0], args...)
}

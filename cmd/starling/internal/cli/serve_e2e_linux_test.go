//go:build e2e

package cli

import (
	"fmt"
	"os"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// A node shuts down cleanly when its terminal is closed.
func TestServeEndsWithItsTerminal(t *testing.T) {
	window, screen := openTerminal(t)
	s := startNodeProcess(t, window, screen, &syscall.SysProcAttr{Setsid: true, Setctty: true})
	if err := window.Close(); err != nil {
		t.Fatal(err)
	}
	s.awaitCleanExit()
}

// openTerminal opens a pseudo-terminal, and returns the end that a terminal window would hold and the end for
// the program.
func openTerminal(t *testing.T) (window, screen *os.File) {
	t.Helper()
	window, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Skip(err)
	}
	fd := int(window.Fd())
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	if err == nil {
		err = unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0)
	}
	if err == nil {
		screen, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	}
	if err != nil {
		t.Fatal(err)
	}
	return window, screen
}

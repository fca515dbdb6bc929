package rig

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// skewedTime is added to package time. The offset lies in a mapped file, so that the harness can
// step the clock of a process that runs.
const skewedTime = `package time

import (
	"sync/atomic"
	"syscall"
	"unsafe"
)

var skew = func() *int64 {
	path, ok := syscall.Getenv("CHAOS_CLOCK")
	if !ok {
		return new(int64)
	}
	fd, err := syscall.Open(path, syscall.O_RDONLY, 0)
	if err != nil {
		panic("CHAOS_CLOCK: " + err.Error())
	}
	defer syscall.Close(fd)
	b, err := syscall.Mmap(fd, 0, 8, syscall.PROT_READ, syscall.MAP_SHARED)
	if err != nil {
		panic("CHAOS_CLOCK: " + err.Error())
	}
	return (*int64)(unsafe.Pointer(&b[0]))
}()

func skewed(sec int64, nsec int32) (int64, int32) {
	all := sec*int64(Second) + int64(nsec) + atomic.LoadInt64(skew)
	return all / int64(Second), int32(all % int64(Second))
}
`

// Clock is the file that holds the offset of a process's clock. Only a program from [BuildSkewed] reads it.
type Clock string

// Variable returns the entry of the environment that gives a process this clock.
func (c Clock) Variable() string { return "CHAOS_CLOCK=" + string(c) }

// Set steps the clock to an offset from the machine's.
func (c Clock) Set(offset time.Duration) error {
	f, err := os.OpenFile(string(c), os.O_WRONLY|os.O_CREATE, 0o600) // truncation would kill a process that maps the file
	if err != nil {
		return err
	}
	return errors.Join(binary.Write(f, binary.NativeEndian, int64(offset)), f.Close())
}

// BuildSkewed builds the program in the tree source with a wall clock that follows a [Clock],
// and returns its path in dir. Go reads the time without the C library, so faketime does nothing.
func BuildSkewed(ctx context.Context, source, dir string) (string, error) {
	root, err := exec.CommandContext(ctx, "go", "env", "GOROOT").Output()
	if err != nil {
		return "", fmt.Errorf("go env GOROOT: %w", err)
	}
	file := filepath.Join(strings.TrimSpace(string(root)), "src", "time", "time.go")
	text, err := os.ReadFile(file)
	if err != nil {
		return "", err
	}
	const now = "func Now() Time {\n\tsec, nsec, mono := runtimeNow()\n"
	if !bytes.Contains(text, []byte(now)) {
		return "", errors.New("time.Now of this Go release is unknown: build with the release that go.mod names")
	}
	return Build(ctx, source, dir, map[string][]byte{
		file: bytes.Replace(text, []byte(now), []byte(now+"\tsec, nsec = skewed(sec, nsec)\n"), 1),
		filepath.Join(filepath.Dir(file), "skew.go"): []byte(skewedTime),
	})
}

// Build builds the program in the tree source with other texts for some files, which are named by
// their absolute paths. It returns the program's path in dir.
func Build(ctx context.Context, source, dir string, texts map[string][]byte) (string, error) {
	replace := make(map[string]string)
	for file, text := range texts {
		replace[file] = filepath.Join(dir, "overlay"+strconv.Itoa(len(replace))+".go")
		if err := os.WriteFile(replace[file], text, 0o600); err != nil {
			return "", err
		}
	}
	list, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	overlay, program := filepath.Join(dir, "overlay.json"), filepath.Join(dir, "starling")
	if err := os.WriteFile(overlay, list, 0o600); err != nil {
		return "", err
	}
	return program, runCommand(ctx, "go", "build", "-C", source, "-overlay", overlay, "-o", program, "./cmd/starling")
}

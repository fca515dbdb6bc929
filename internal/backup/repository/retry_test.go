package repository

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// responder is the way a fake object store handles one request.
type responder func(c net.Conn)

const (
	content  = "what a backup has"
	okHeader = "HTTP/1.1 200 OK\r\nConnection: close\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: 17\r\n\r\n"
)

func respondWith(text string) responder { return func(c net.Conn) { _, _ = io.WriteString(c, text) } }

// hangAfter sends text, and then nothing more until the client disconnects.
func hangAfter(text string) responder {
	return func(c net.Conn) {
		_, _ = io.WriteString(c, text)
		_, _ = io.Copy(io.Discard, c)
	}
}

func respondAfter(rest time.Duration) responder {
	return func(c net.Conn) {
		time.Sleep(rest)
		_, _ = io.WriteString(c, okHeader+content)
	}
}

func respondError(status int, code string) responder {
	body := "<Error><Code>" + code + "</Code><Message>it is so</Message></Error>"
	return respondWith(fmt.Sprintf("HTTP/1.1 %d Odd\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", status, len(body), body))
}

// newFakeStore returns a backend whose requests are handled by the responders in turn, with the last one
// repeating. waited returns the progress messages so far.
func newFakeStore(t *testing.T, responders ...responder) (backend Backend, waited func() []string) {
	t.Helper()
	var mu sync.Mutex
	var shown []string
	dial := func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go func() {
			defer server.Close()
			r, err := http.ReadRequest(bufio.NewReader(server))
			if err != nil {
				return
			}
			_, _ = io.Copy(io.Discard, r.Body)
			mu.Lock()
			now := responders[0]
			responders = responders[min(1, len(responders)-1):]
			mu.Unlock()
			now(server)
		}()
		return client, nil
	}
	clearCredentials(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "ann")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "milk")
	variables := map[string]string{varEndpoint: "http://127.0.0.1:1", varRegion: "us-east-1"}
	backend, err := Open("s3://backups/shop", Options{
		Getenv: func(name string) string { return variables[name] }, dial: dial,
		OnWait: func(what string) {
			mu.Lock()
			defer mu.Unlock()
			shown = append(shown, what)
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	return backend, func() []string {
		mu.Lock()
		defer mu.Unlock()
		return shown
	}
}

// A request survives minutes of transient failures, and reports the cause if they do not end.
func TestRetries(t *testing.T) {
	well, busy := respondWith(okHeader+content), respondError(http.StatusServiceUnavailable, "SlowDown")
	minutes := slices.Repeat([]responder{busy}, 10)
	for _, c := range []struct {
		name        string
		responders  []responder
		fails       string // expected part of the error; empty if the request succeeds
		least, most time.Duration
	}{
		{"healthy", []responder{well}, "", 0, 0},
		{"one connection breaks off", []responder{respondWith(okHeader + content[:5]), well}, "", 0, time.Second},
		{"one connection ends before an answer", []responder{respondWith(""), well}, "", 0, time.Second},
		{"busy for minutes", append(minutes, well), "", 2 * time.Minute, 3 * time.Minute},
		{"busy forever", []responder{busy}, "SlowDown", 4 * time.Minute, 5 * time.Minute},
		{"never answers", []responder{hangAfter("")}, "no response for 40s", time.Minute, 85 * time.Second},
		{"stops in the middle of a file", []responder{hangAfter(okHeader + content[:5])}, "no response for 40s", time.Minute, 85 * time.Second},
		{"stalls once", []responder{hangAfter(okHeader + content[:5]), well}, "", 0, time.Minute},
		{"slow", []responder{respondAfter(30 * time.Second)}, "", 30 * time.Second, 30 * time.Second},
		{"refuses", []responder{respondError(http.StatusForbidden, "AccessDenied")}, "access denied", 0, 0},
		{"archived", []responder{respondError(http.StatusForbidden, "InvalidObjectState")}, "is archived", 0, 0},
		{"full", []responder{respondError(http.StatusInsufficientStorage, "XMinioStorageFull")}, "StorageFull", 0, 0},
		{"has no such file", []responder{respondError(http.StatusNotFound, "NoSuchKey")}, ErrNoFile.Error(), 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				backend, waited := newFakeStore(t, c.responders...)
				begun := time.Now()
				got, err := backend.Get(t.Context(), "packs/one")
				took := time.Since(begun)
				if c.fails == "" && (err != nil || string(got) != content) || c.fails != "" && (err == nil || !strings.Contains(err.Error(), c.fails)) {
					t.Errorf("%q, %v", got, err)
				}
				if took < c.least || took > c.most {
					t.Errorf("it took %v", took)
				}
				if shown := waited(); (took > 0) != (len(shown) > 0) {
					t.Errorf("after %v the progress messages are %q", took, shown)
				}
				if errors.Is(err, errUnavailable) != (c.fails != "" && took > 0) {
					t.Errorf("%v: want errUnavailable exactly after retries", err)
				}
			})
		})
	}
}

// The timeout allows for the time that the kernel needs to send a large buffered upload.
func TestSlowUpload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		backend, _ := newFakeStore(t, respondAfter(time.Minute), hangAfter(""))
		if err := backend.Put(t.Context(), "packs/one", make([]byte, 8<<20)); err != nil {
			t.Error(err)
		}
		begun := time.Now()
		if err := backend.Put(t.Context(), "packs/two", make([]byte, 8<<20)); !errors.Is(err, errTimeout) || time.Since(begun) > 3*time.Minute {
			t.Errorf("%v after %v", err, time.Since(begun))
		}
	})
}

// A canceled command does not wait for the store.
func TestInterruptedWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, m := range []responder{hangAfter(""), respondError(http.StatusServiceUnavailable, "SlowDown")} {
			backend, _ := newFakeStore(t, m)
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			begun := time.Now()
			if _, err := backend.List(ctx, packDir); !errors.Is(err, context.DeadlineExceeded) || time.Since(begun) != 20*time.Second {
				t.Errorf("%v after %v", err, time.Since(begun))
			}
			cancel()
		}
	})
}

// A DELETE whose response was lost is repeated, and some stores then report that the object is missing.
func TestRepeatedDelete(t *testing.T) {
	clearCredentials(t)
	synctest.Test(t, func(t *testing.T) {
		backend, _ := newFakeStore(t, respondWith(""), respondError(http.StatusNotFound, "NoSuchKey"),
			respondError(http.StatusNotFound, "NoSuchBucket"))
		if err := backend.Remove(t.Context(), "packs/one"); err != nil {
			t.Error(err)
		}
		if err := backend.Remove(t.Context(), "packs/one"); err == nil {
			t.Error("a missing bucket was not reported")
		}
	})
}

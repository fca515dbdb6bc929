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
type mood func(c net.Conn)

const (
	content  = "what a backup has"
	headings = "HTTP/1.1 200 OK\r\nConnection: close\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: 17\r\n\r\n"
)

func says(text string) mood { return func(c net.Conn) { _, _ = io.WriteString(c, text) } }

// hangAfter sends text, and then nothing more until the client disconnects.
func hangs(text string) mood {
	return func(c net.Conn) {
		_, _ = io.WriteString(c, text)
		_, _ = io.Copy(io.Discard, c)
	}
}

func slow(rest time.Duration) mood {
	return func(c net.Conn) {
		time.Sleep(rest)
		_, _ = io.WriteString(c, headings+content)
	}
}

func refuses(status int, code string) mood {
	body := "<Error><Code>" + code + "</Code><Message>it is so</Message></Error>"
	return says(fmt.Sprintf("HTTP/1.1 %d Odd\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", status, len(body), body))
}

// newFakeStore returns a backend whose requests are handled by the responders in turn, with the last one
// repeating. waited returns the progress messages so far.
func moody(t *testing.T, moods ...mood) (place Place, waited func() []string) {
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
			now := moods[0]
			moods = moods[min(1, len(moods)-1):]
			mu.Unlock()
			now(server)
		}()
		return client, nil
	}
	variables := map[string]string{varEndpoint: "http://127.0.0.1:1", varRegion: "us-east-1", varNoMachine: "true"}
	place, err := Open("s3://backups/shop", Options{
		Getenv: func(name string) string { return variables[name] }, dial: dial,
		Waits: func(what string) {
			mu.Lock()
			defer mu.Unlock()
			shown = append(shown, what)
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	return place, func() []string {
		mu.Lock()
		defer mu.Unlock()
		return shown
	}
}

// A request survives minutes of transient failures, and reports the cause if they do not end.
func TestBadMoments(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "ann")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "milk")
	well, busy := says(headings+content), refuses(http.StatusServiceUnavailable, "SlowDown")
	minutes := slices.Repeat([]mood{busy}, 10)
	for _, c := range []struct {
		name        string
		moods       []mood
		fails       string // expected part of the error; empty if the request succeeds
		least, most time.Duration
	}{
		{"in order", []mood{well}, "", 0, 0},
		{"one connection breaks off", []mood{says(headings + content[:5]), well}, "", 0, time.Second},
		{"one connection ends before an answer", []mood{says(""), well}, "", 0, time.Second},
		{"busy for minutes", append(minutes, well), "", 2 * time.Minute, 3 * time.Minute},
		{"busy for ever", []mood{busy}, "SlowDown", 4 * time.Minute, 5 * time.Minute},
		{"never answers", []mood{hangs("")}, "no answer for 40s", time.Minute, 85 * time.Second},
		{"stops in the middle of a file", []mood{hangs(headings + content[:5])}, "no answer for 40s", time.Minute, 85 * time.Second},
		{"stops once", []mood{hangs(headings + content[:5]), well}, "", 0, time.Minute},
		{"slow", []mood{slow(30 * time.Second)}, "", 30 * time.Second, 30 * time.Second},
		{"refuses", []mood{refuses(http.StatusForbidden, "AccessDenied")}, "access denied", 0, 0},
		{"full", []mood{refuses(http.StatusInsufficientStorage, "XMinioStorageFull")}, "StorageFull", 0, 0},
		{"has no such file", []mood{refuses(http.StatusNotFound, "NoSuchKey")}, ErrNoFile.Error(), 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				place, waited := moody(t, c.moods...)
				begun := time.Now()
				got, err := place.Get(t.Context(), "packs/one")
				took := time.Since(begun)
				if c.fails == "" && (err != nil || string(got) != content) || c.fails != "" && (err == nil || !strings.Contains(err.Error(), c.fails)) {
					t.Errorf("%q, %v", got, err)
				}
				if took < c.least || took > c.most {
					t.Errorf("it took %v", took)
				}
				if shown := waited(); (took > 0) != (len(shown) > 0) {
					t.Errorf("in %v it showed %q", took, shown)
				}
				if errors.Is(err, errNoStore) != (c.fails != "" && took > 0) {
					t.Errorf("%v: may it succeed later?", err)
				}
			})
		})
	}
}

// The timeout allows for the time that the kernel needs to send a large buffered upload.
func TestSlowLine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		place, _ := moody(t, slow(time.Minute), hangs(""))
		if err := place.Put(t.Context(), "packs/one", make([]byte, 8<<20)); err != nil {
			t.Error(err)
		}
		begun := time.Now()
		if err := place.Put(t.Context(), "packs/two", make([]byte, 8<<20)); !errors.Is(err, errSilent) || time.Since(begun) > 3*time.Minute {
			t.Errorf("%v after %v", err, time.Since(begun))
		}
	})
}

// A canceled command does not wait for the store.
func TestInterruptedWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, m := range []mood{hangs(""), refuses(http.StatusServiceUnavailable, "SlowDown")} {
			place, _ := moody(t, m)
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			begun := time.Now()
			if _, err := place.List(ctx, packs); !errors.Is(err, context.DeadlineExceeded) || time.Since(begun) != 20*time.Second {
				t.Errorf("%v after %v", err, time.Since(begun))
			}
			cancel()
		}
	})
}

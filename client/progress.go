package client

import (
	"io"
	"time"
)

const (
	// largeBody is the size above which an upload reports its progress. A smaller body is sent together with its headers.
	largeBody     = 32 << 10
	minUploadRate = 8 << 10 // in bytes per second, as on the nodes
)

// progressReader restarts the time limit of an attempt whenever a part of a body has been transferred.
type progressReader struct {
	io.ReadCloser

	timer  *time.Timer
	limit  time.Duration
	flight *flight // records the progress of a response
}

// Read implements [io.Reader].
func (p progressReader) Read(b []byte) (int, error) {
	p.timer.Reset(p.limit)
	p.flight.noteProgress()
	return p.ReadCloser.Read(b)
}

// trackProgress makes the request's time limit follow the progress of a body, unless that is known to be small.
func (r *request) trackProgress(body io.ReadCloser, length int64, f *flight) io.ReadCloser {
	if r.timer == nil || (length >= 0 && length <= largeBody) {
		return body
	}
	return progressReader{body, r.timer, r.timeout, f}
}

// estimateUploadTime returns the extra time for a retry. The first attempt may have timed out while its body was leaving the
// network's buffers, where its progress is invisible.
func (r *request) estimateUploadTime() time.Duration {
	return min(writeIDLifetime, time.Duration(len(r.body)/minUploadRate)*time.Second)
}

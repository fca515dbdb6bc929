package link

import (
	"context"
	"errors"
	"time"
)

const (
	// Requests are sized to take about requestTime, but take records until they have minRequestBytes.
	requestTime, minRequestBytes = 4 * time.Second, 32 << 10
	// A call is overdue below fastBytesPerSecond, and at first fails below slowBytesPerSecond.
	fastBytesPerSecond, slowBytesPerSecond = 32 << 10, 2 << 10
	// maxDoublings lowers the required rate to far less than heartbeats need.
	maxDoublings = 6
	// For fullLineMemory after the line was full, changes are collected for slowPassInterval, so that they share their headers.
	fullLineMemory, slowPassInterval = 2 * time.Minute, time.Second
)

// pace adapts a sender's requests and timeouts to a slow line. The zero value is for a fast one.
type pace struct { //nolint:recvcheck // readers work on a copy
	requestBytes int       // 0 for batchBytes
	doublings    int       // of the time that a body may take
	fullAt       time.Time // when a sizable request last took too long
}

func (p pace) isSlow() bool { return p.requestBytes != 0 }

func (p pace) wasLineFull() bool { return time.Since(p.fullAt) < fullLineMemory }

func (p pace) findRequestBytes() int {
	if p.isSlow() {
		return p.requestBytes
	}
	return batchBytes
}

func (p pace) findTransferLimit(size int) time.Duration {
	return findTransferTime(size, slowBytesPerSecond) << p.doublings
}

func findTransferTime(size, bytesPerSecond int) time.Duration {
	return time.Duration(size) * time.Second / time.Duration(bytesPerSecond)
}

// noteCall adapts to a batch that has succeeded or timed out. With a fixed timeout, a value could be resent for ever.
func (p *pace) noteCall(size int, took time.Duration, err error) {
	isLate, isSizable := errors.Is(err, context.DeadlineExceeded), findTransferTime(size, slowBytesPerSecond) > requestTime
	switch {
	case isSizable && isLate:
		p.doublings = min(p.doublings+1, maxDoublings)
	case isSizable && err == nil && took < findTransferTime(size, fastBytesPerSecond):
		p.doublings = 0
	}
	switch {
	case err != nil && !isLate:
	case took > requestTime:
		if isSizable {
			p.fullAt = time.Now()
		}
		p.requestBytes = max(minRequestBytes, int(float64(size)*requestTime.Seconds()/took.Seconds()))
	case took < requestTime/2:
		p.requestBytes *= 2
	}
	if p.requestBytes >= batchBytes {
		p.requestBytes = 0
	}
}

func (l *sender) readPace() pace {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.pace
}

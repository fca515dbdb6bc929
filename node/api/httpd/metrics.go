package httpd

import (
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/valyala/fasthttp"
)

// metrics are what the server counts about itself.
type metrics struct {
	requests    *prometheus.CounterVec   // by route, method, status
	seconds     *prometheus.HistogramVec // by route, method
	received    prometheus.Counter
	sent        prometheus.Counter
	inFlight    prometheus.Gauge
	connections prometheus.Gauge
	refused     *prometheus.CounterVec // by what was exhausted

	handshakesFailed prometheus.Counter

	// byLabels is replaced, with mu held, when a kind of answers is given for the
	// first time.
	byLabels atomic.Pointer[map[responseLabels]responseCounters]
	mu       sync.Mutex
}

// responseLabels is what answers are counted by.
type responseLabels struct {
	route, method string
	status        int
}

// responseCounters counts the answers of one kind.
type responseCounters struct {
	requests prometheus.Counter
	seconds  prometheus.Observer
}

// latencyBounds reach from 128 µs to 67 s, each twice the one before.
var latencyBounds = prometheus.ExponentialBuckets(128e-6, 2, latencyBuckets)

// namespace and subsystem are part of the names of all metrics.
const namespace, subsystem = "starling", "http"

func newMetrics(reg prometheus.Registerer) (*metrics, error) {
	opts := func(name, help string) prometheus.Opts {
		return prometheus.Opts{Namespace: namespace, Subsystem: subsystem, Name: name, Help: help}
	}
	m := &metrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts(
			opts("requests_total", "Requests answered.")), []string{"route", "method", "code"}),
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Namespace: namespace, Subsystem: subsystem, Name: "request_seconds",
			Help: "Time from the first byte of a request to its answer, before that is sent.", Buckets: latencyBounds,
		}, []string{"route", "method"}),
		received: prometheus.NewCounter(prometheus.CounterOpts(
			opts("received_bytes_total", "Bytes of the bodies of requests."))),
		sent: prometheus.NewCounter(prometheus.CounterOpts(
			opts("sent_bytes_total", "Bytes sent to clients."))),
		inFlight: prometheus.NewGauge(prometheus.GaugeOpts(
			opts("requests_in_flight", "Requests that are being answered."))),
		connections: prometheus.NewGauge(prometheus.GaugeOpts(
			opts("connections", "Connections of clients."))),
		refused: prometheus.NewCounterVec(prometheus.CounterOpts(
			opts("refused_total", "Requests and connections refused because the node was at a limit.")), []string{"limit"}),
		handshakesFailed: prometheus.NewCounter(prometheus.CounterOpts(
			opts("tls_handshakes_failed_total", "Connections that began TLS and did not come to a request."))),
	}
	m.byLabels.Store(&map[responseLabels]responseCounters{})
	for _, c := range []prometheus.Collector{
		m.requests, m.seconds, m.received, m.sent, m.inFlight, m.connections, m.refused,
		m.handshakesFailed,
	} {
		if err := reg.Register(c); err != nil {
			return nil, err
		}
	}
	return m, nil
}

// registerLimit shows how many requests are let in.
func (*metrics) registerLimit(reg prometheus.Registerer, l *limiter) error {
	return reg.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: namespace, Subsystem: subsystem, Name: "requests_limit",
		Help: "Requests on keys that may be under way at once: fewer while the machine does not keep up.",
	}, func() float64 { return float64(l.currentLimit()) }))
}

// observeResponse counts an exchange whose answer is ready.
func (m *metrics) observeResponse(route, method string, x *Exchange, took time.Duration) {
	c := m.countersFor(responseLabels{route, method, x.status()})
	c.requests.Inc()
	c.seconds.Observe(took.Seconds())
}

// countersFor returns what counts a kind of answers. It is looked up by its labels once:
// that costs as much as all the rest of counting.
func (m *metrics) countersFor(k responseLabels) responseCounters {
	if c, ok := (*m.byLabels.Load())[k]; ok {
		return c
	}
	c := responseCounters{
		m.requests.WithLabelValues(k.route, k.method, strconv.Itoa(k.status)), m.seconds.WithLabelValues(k.route, k.method),
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	kinds := maps.Clone(*m.byLabels.Load())
	kinds[k] = c
	m.byLabels.Store(&kinds)
	return c
}

// countRefusal counts a refusal at a limit: "requests", "bytes", "connections" or "files".
func (m *metrics) countRefusal(limit string) { m.refused.WithLabelValues(limit).Inc() }

// methodLabel keeps the number of label values small, whatever clients send.
func methodLabel(method []byte) string {
	for _, known := range []string{fasthttp.MethodGet, fasthttp.MethodHead, fasthttp.MethodPut, fasthttp.MethodDelete, fasthttp.MethodPost} {
		if string(method) == known {
			return known
		}
	}
	return otherMethod
}

const otherMethod = "other"

// CountReceived adds n bytes to the metric of received request bodies.
func (s *Server) CountReceived(n int) { s.metrics.received.Add(float64(n)) }

// Latencies counts requests by how long they took: the first count is of those below 128 µs, each
// further one of those below twice as much, the last one of all others.
type Latencies [latencyBuckets + 1]uint32

// addHistogram adds the counts of a histogram, whose buckets each hold those before them.
func (l *Latencies) addHistogram(h *dto.Histogram) {
	below := uint64(0)
	for i, b := range h.GetBucket() {
		l[i] += uint32(b.GetCumulativeCount() - below)
		below = b.GetCumulativeCount()
	}
	l[latencyBuckets] += uint32(h.GetSampleCount() - below)
}

// Since returns what was counted since an earlier moment, without the zeros at the end.
func (l *Latencies) Since(before Latencies) []uint32 {
	out := make([]uint32, 0, len(l))
	used := 0
	for i := range l {
		out = append(out, l[i]-before[i])
		if out[i] != 0 {
			used = i + 1
		}
	}
	return out[:used]
}

const latencyBuckets = 20

// Load is what clients have asked of the node by HTTP since its start.
type Load struct {
	Reads, Writes Latencies
	Refused       uint32 // requests on keys that failed for a reason on the side of the cluster
}

// Load returns what clients have asked.
func (s *Server) Load(routes []string) (out Load) {
	seen := make(map[responseLabels]bool)
	for k, c := range *s.metrics.byLabels.Load() {
		if !slices.Contains(routes, k.route) {
			continue
		}
		if k.status >= fasthttp.StatusInternalServerError || k.status == fasthttp.StatusTooManyRequests {
			out.Refused += uint32(readMetric(c.requests).GetCounter().GetValue())
		}
		histogram := responseLabels{route: k.route, method: k.method} // which have one histogram for all statuses
		if seen[histogram] {
			continue
		}
		seen[histogram] = true
		into := &out.Writes
		if k.method == fasthttp.MethodGet || k.method == fasthttp.MethodHead {
			into = &out.Reads
		}
		if h, ok := c.seconds.(prometheus.Metric); ok {
			into.addHistogram(readMetric(h).GetHistogram())
		}
	}
	return out
}

func readMetric(m prometheus.Metric) *dto.Metric {
	var out dto.Metric
	_ = m.Write(&out) // fails for metrics alone that were never valid
	return &out
}

package lua

import (
	"fmt"
	"math"
	"math/bits"
	"math/rand/v2"
	"strings"

	glua "github.com/yuin/gopher-lua"
)

func mathLibrary(r *run) *glua.LTable {
	of := func(f func(float64) float64) function {
		return func(_ *run, ls *glua.LState) int {
			ls.Push(glua.LNumber(f(float64(ls.CheckNumber(1)))))
			return 1
		}
	}
	of2 := func(f func(a, b float64) float64) function {
		return func(_ *run, ls *glua.LState) int {
			ls.Push(glua.LNumber(f(float64(ls.CheckNumber(1)), float64(ls.CheckNumber(2)))))
			return 1
		}
	}
	all := func(f func(a, b float64) float64) function {
		return func(_ *run, ls *glua.LState) int {
			out := float64(ls.CheckNumber(1))
			for i := 2; i <= ls.GetTop(); i++ {
				out = f(out, float64(ls.CheckNumber(i)))
			}
			ls.Push(glua.LNumber(out))
			return 1
		}
	}
	t := r.functions(map[string]function{
		"abs": of(math.Abs), "acos": of(math.Acos), "asin": of(math.Asin), "atan": of(math.Atan), "ceil": of(math.Ceil),
		"cos": of(math.Cos), "cosh": of(math.Cosh), "exp": of(math.Exp), "floor": of(math.Floor), "log": of(math.Log),
		"log10": of(math.Log10), "sin": of(math.Sin), "sinh": of(math.Sinh), "sqrt": of(math.Sqrt), "tan": of(math.Tan),
		"tanh": of(math.Tanh),
		"deg":  of(func(f float64) float64 { return f * 180 / math.Pi }), "rad": of(func(f float64) float64 { return f * math.Pi / 180 }),
		"atan2": of2(math.Atan2), "fmod": of2(math.Mod), "mod": of2(math.Mod), "pow": of2(math.Pow),
		"ldexp": of2(func(a, b float64) float64 { return math.Ldexp(a, int(b)) }),
		"max":   all(math.Max), "min": all(math.Min),
		"modf": func(_ *run, ls *glua.LState) int {
			whole, rest := math.Modf(float64(ls.CheckNumber(1)))
			ls.Push(glua.LNumber(whole))
			ls.Push(glua.LNumber(rest))
			return 2
		},
		"frexp": func(_ *run, ls *glua.LState) int {
			f, e := math.Frexp(float64(ls.CheckNumber(1)))
			ls.Push(glua.LNumber(f))
			ls.Push(glua.LNumber(e))
			return 2
		},
		"random": random, "randomseed": func(r *run, ls *glua.LState) int {
			r.chance = rand.New(rand.NewPCG(uint64(whole(float64(ls.CheckNumber(1)))), 0))
			return 0
		},
	})
	t.RawSetString("pi", glua.LNumber(math.Pi))
	t.RawSetString("huge", glua.LNumber(math.Inf(1)))
	return t
}

// mathRandom implements math.random. As in Redis, every execution gets the same sequence unless the script
// sets a seed.
func random(r *run, ls *glua.LState) int {
	if r.chance == nil {
		r.chance = rand.New(rand.NewPCG(0, 0))
	}
	f := r.chance.Float64()
	if ls.GetTop() == 0 {
		ls.Push(glua.LNumber(f))
		return 1
	}
	low, high := 1.0, math.Floor(float64(ls.CheckNumber(1)))
	if ls.GetTop() > 1 {
		low, high = high, math.Floor(float64(ls.CheckNumber(2)))
	}
	if low > high {
		ls.ArgError(ls.GetTop(), "interval is empty")
	}
	ls.Push(glua.LNumber(low + math.Floor(f*(high-low+1))))
	return 1
}

// bitLibrary builds the bit library, which provides bitwise operations on 32-bit integers.
func bitLibrary(r *run) *glua.LTable {
	answer := func(ls *glua.LState, n uint32) int { ls.Push(glua.LNumber(int32(n))); return 1 }
	all := func(f func(a, b uint32) uint32) function {
		return func(_ *run, ls *glua.LState) int {
			out := bits32(ls, 1)
			for i := 2; i <= ls.GetTop(); i++ {
				out = f(out, bits32(ls, i))
			}
			return answer(ls, out)
		}
	}
	shift := func(f func(a uint32, by int) uint32) function {
		return func(_ *run, ls *glua.LState) int { return answer(ls, f(bits32(ls, 1), int(bits32(ls, 2)&31))) }
	}
	return r.functions(map[string]function{
		"tobit": func(_ *run, ls *glua.LState) int { return answer(ls, bits32(ls, 1)) },
		"bnot":  func(_ *run, ls *glua.LState) int { return answer(ls, ^bits32(ls, 1)) },
		"bswap": func(_ *run, ls *glua.LState) int { return answer(ls, bits.ReverseBytes32(bits32(ls, 1))) },
		"band":  all(func(a, b uint32) uint32 { return a & b }), "bor": all(func(a, b uint32) uint32 { return a | b }),
		"bxor":   all(func(a, b uint32) uint32 { return a ^ b }),
		"lshift": shift(func(a uint32, by int) uint32 { return a << by }), "rshift": shift(func(a uint32, by int) uint32 { return a >> by }),
		"arshift": shift(func(a uint32, by int) uint32 { return uint32(int32(a) >> by) }),
		"rol":     shift(bits.RotateLeft32), "ror": shift(func(a uint32, by int) uint32 { return bits.RotateLeft32(a, -by) }),
		"tohex": func(_ *run, ls *glua.LState) int {
			digits := fmt.Sprintf("%08x", bits32(ls, 1))
			width := optInt(ls, 2, 8)
			if width < 0 {
				digits, width = strings.ToUpper(digits), -width
			}
			ls.Push(glua.LString(digits[8-min(8, width):]))
			return 1
		},
	})
}

func bits32(ls *glua.LState, i int) uint32 {
	return uint32(int64(math.RoundToEven(float64(ls.CheckNumber(i)))))
}

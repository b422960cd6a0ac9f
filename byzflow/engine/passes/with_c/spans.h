/* How kernels.c reads and writes rows: span by span through their arrays, and from 16 bits to float and back. */
#if defined(__F16C__)
#include <immintrin.h>
#endif

/* How a row is stored; the same numbers are in row_table.py. NATIVE is the kernel's own type, the others go with float. */
enum { NATIVE = 0, BFLOAT16 = 1, FLOAT16 = 2 };

/* `width` coordinates from c on, in one array of each row. Of a table (arrays, n) of addresses, they are in line `array`. */
typedef struct {
    const ptrdiff_t *lengths; /* of the arrays */
    ptrdiff_t array, c, width;
    ptrdiff_t left; /* coordinates from c on that the call works through */
} span;

/* The span of at most `most` coordinates behind this one. Its width is 0 at the end. */
INLINE span next_span(span s, ptrdiff_t most) {
    s.c += s.width, s.left -= s.width;
    if (s.left >= most && s.lengths[s.array] - s.c >= most) return s.width = most, s; /* nearly always */
    while (s.left && s.c >= s.lengths[s.array]) s.c -= s.lengths[s.array++];
    s.width = s.left ? s.lengths[s.array] - s.c : 0;
    s.width = s.width < most ? s.width : most;
    s.width = s.width < s.left ? s.width : s.left;
    return s;
}

/* The first span of the coordinates from `start` to `stop`, which are numbered through the arrays. */
INLINE span first_span(const ptrdiff_t *lengths, ptrdiff_t start, ptrdiff_t stop, ptrdiff_t most) {
    return next_span((span){lengths, 0, start, 0, stop - start}, most);
}

INLINE float as_float(uint32_t bits) { return (union { uint32_t bits; float x; }){.bits = bits}.x; }
INLINE uint32_t as_bits(float x) { return (union { uint32_t bits; float x; }){.x = x}.bits; }

/* No step makes a subnormal float, which a program may have told the processor to flush. */
INLINE float widen_float16(uint16_t half) {
#ifdef __aarch64__
    return (union { uint16_t bits; __fp16 x; }){.bits = half}.x;
#else
    const uint32_t size = half & 0x7fffu, normal = (size << 13) + (size >= 0x7c00 ? 224u << 23 : 112u << 23);
    return as_float((size < 0x400 ? as_bits((float)(int32_t)size * 0x1p-24f) : normal) | (uint32_t)(half ^ size) << 16);
#endif
}

/* To the nearest, and of two to the even one, as torch rounds. */
INLINE uint16_t narrow_to_float16(float x) {
#ifdef __aarch64__
    return (union { uint16_t bits; __fp16 x; }){.x = x}.bits;
#else
    const int32_t size = (int32_t)(as_bits(x) & 0x7fffffffu);
    const uint32_t small = as_bits(as_float(size) + 0.5f) - as_bits(0.5f); /* the addition rounds */
    const uint32_t normal = ((uint32_t)size - (112u << 23) + 0xfff + (size >> 13 & 1)) >> 13;
    const uint32_t half = size > 255 << 23 ? 0x7e00 : size >= 143 << 23 ? 0x7c00 : size < 113 << 23 ? small : normal;
    return (uint16_t)(half | (as_bits(x) >> 16 & 0x8000));
#endif
}

INLINE uint16_t narrow_to_bfloat16(float x) {
    const uint32_t bits = as_bits(x);
    return (uint16_t)(x != x ? 0x7fc0 : (bits + 0x7fff + (bits >> 16 & 1)) >> 16);
}

#if defined(__F16C__)
INLINE __m256 widen_8(const uint16_t *x, const int kind) {
    const __m128i halves = _mm_loadu_si128((const void *)x);
    return kind == BFLOAT16 ? (__m256)_mm256_slli_epi32(_mm256_cvtepu16_epi32(halves), 16) : _mm256_cvtph_ps(halves);
}
#endif

/* gcc's own loop has three times the shuffles, and does not use the processor's conversion of float16. */
INLINE void widen_as(const uint16_t *restrict source, const int kind, float *restrict target, const int width) {
    int j = 0;
#if defined(__AVX512F__)
    for (; j + 16 <= width; j += 16) {
        const __m256i halves = _mm256_loadu_si256((const void *)(source + j));
        _mm512_storeu_ps(target + j, kind == BFLOAT16 ? (__m512)_mm512_slli_epi32(_mm512_cvtepu16_epi32(halves), 16)
                                                      : _mm512_cvtph_ps(halves));
    }
#elif defined(__F16C__)
    for (; j + 8 <= width; j += 8) _mm256_storeu_ps(target + j, widen_8(source + j, kind));
#endif
    for (; j < width; j++) target[j] = kind == BFLOAT16 ? as_float((uint32_t)source[j] << 16) : widen_float16(source[j]);
}

INLINE void widen(const uint16_t *restrict source, int kind, float *restrict target, const int width) {
    if (kind == BFLOAT16) widen_as(source, BFLOAT16, target, width);
    else widen_as(source, FLOAT16, target, width);
}

static void narrow(const float *restrict source, int kind, uint16_t *restrict target, int width) {
    int j = 0;
    if (kind == BFLOAT16) {
        for (; j < width; j++) target[j] = narrow_to_bfloat16(source[j]);
        return;
    }
#if defined(__F16C__)
    for (; j + 8 <= width; j += 8)
        _mm_storeu_si128((void *)(target + j), _mm256_cvtps_ph(_mm256_loadu_ps(source + j), _MM_FROUND_TO_NEAREST_INT));
#endif
    for (; j < width; j++) target[j] = narrow_to_float16(source[j]);
}

/* Copies `width` coordinates of a row of this kind, whose numbers have `size` bytes if it is NATIVE, and fills up with zeros. */
static void copy_padded(const char *source, int kind, void *target, int width, int full, int size) {
    if (kind) widen((const uint16_t *)source, kind, target, width);
    else memcpy(target, source, (size_t)width * size);
    memset((char *)target + (size_t)width * size, 0, (size_t)(full - width) * size);
}

"""Write an image file with one word on each page: scan.py FILE WORD..."""

import sys

from PIL import Image, ImageDraw

pages = []
for word in sys.argv[2:]:
    pages.append(Image.new("RGB", (600, 200), "white"))
    ImageDraw.Draw(pages[-1]).text((50, 60), word, fill="black", font_size=64)
pages[0].save(sys.argv[1], save_all=True, append_images=pages[1:])

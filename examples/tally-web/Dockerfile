# Build juneau-worker in juneau's clone: docker build --tag juneau-worker --target worker .
ARG BASE=juneau-worker
FROM $BASE
COPY . /source
RUN pip install /source && rm -r /source
